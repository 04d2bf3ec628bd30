// Reads an attached text file, so that it can become part of a message.

const MAX_BYTES = 512 * 1024 // About 130,000 tokens. The browser's storage must hold it, too.

function detectEncoding(bytes) {
  if (bytes[0] === 0xff && bytes[1] === 0xfe) return 'utf-16le'
  if (bytes[0] === 0xfe && bytes[1] === 0xff) return 'utf-16be'
  return 'utf-8'
}

// Returns the file's text, or null if it is not a text file. Throws if it is too long.
export async function readTextFile(file) {
  if (file.type.startsWith('image/') || file.type === 'application/pdf') return null
  const isTooLong = file.size > MAX_BYTES
  const bytes = new Uint8Array(await file.slice(0, MAX_BYTES).arrayBuffer())
  let text
  try {
    // With `stream`, the bytes may end in the middle of a character.
    text = new TextDecoder(detectEncoding(bytes), { fatal: true }).decode(bytes, { stream: isTooLong })
  } catch {
    return null
  }
  if (text.includes('\0')) return null
  if (isTooLong) throw new Error(`a text file can have at most ${MAX_BYTES / 1024} KiB`)
  return text
}

// Append a file to the message in `textarea`, as its name and a Markdown code block.
export function appendTextFile(textarea, name, text) {
  const longestFence = (text.match(/`+/g) ?? []).reduce((longest, run) => Math.max(longest, run.length), 2)
  const fence = '`'.repeat(longestFence + 1)
  const block = `${name}:\n${fence}\n${text.trimEnd()}\n${fence}\n\n`
  const typed = textarea.value.trimEnd()
  textarea.value = typed ? `${typed}\n\n${block}` : block
  textarea.scrollTop = textarea.scrollHeight
}
