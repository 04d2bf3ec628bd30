// Reads the text of attached files, and puts it into a message for the model. The node extracts the text of a PDF.

import { blobOf } from './blob_store.js'
import { count } from './dom.js'
import { LIMITS, dataUrl } from './image_formats.js'
import { request } from './node.js'

function detectEncoding(bytes) {
  if (bytes[0] === 0xff && bytes[1] === 0xfe) return 'utf-16le'
  if (bytes[0] === 0xfe && bytes[1] === 0xff) return 'utf-16be'
  return 'utf-8'
}

async function readPdf(file) {
  if (file.size > LIMITS.pdf) throw new Error(`The PDF is larger than ${LIMITS.pdf >> 20} MiB.\nAttach only the pages that you need.`)
  const base64 = (await dataUrl(file)).split(',')[1] ?? ''
  const pdf = await (await request('/page/pdf', { pdf: base64 })).json()
  const unread = pdf.num_pages_without_text ? ` (${pdf.num_pages_without_text} without text)` : ''
  return { text: pdf.text, note: `${count(pdf.num_pages, 'page')}${unread} · only the text is read` }
}

// Returns the file's `text` and a `note` to show with it, or null if it is neither text nor a PDF. Throws the reason for a refusal.
export async function readTextFile(file) {
  if (file.type.startsWith('image/')) return null
  if (file.type === 'application/pdf' || await file.slice(0, 5).text() === '%PDF-') return readPdf(file)
  const isTooLong = file.size > LIMITS.text
  const bytes = new Uint8Array(await file.slice(0, LIMITS.text).arrayBuffer())
  let text
  try {
    // With `stream`, the bytes may end in the middle of a character.
    text = new TextDecoder(detectEncoding(bytes), { fatal: true }).decode(bytes, { stream: isTooLong })
  } catch {
    return null
  }
  if (text.includes('\0')) return null
  if (isTooLong) throw new Error(`A text file can have at most ${LIMITS.text >> 10} KiB.\nAttach only the part that you need.`)
  return { text, note: count(text.trimEnd().split('\n').length, 'line') }
}

async function asCodeBlock(file) {
  const text = await (await blobOf(file))?.text()
  if (text === undefined) return `[The file ${file.name} is no longer available.]`
  const longestFence = (text.match(/`+/g) ?? []).reduce((longest, run) => Math.max(longest, run.length), 2)
  const fence = '`'.repeat(longestFence + 1)
  return `${file.name}:\n${fence}\n${text.trimEnd()}\n${fence}`
}

// Files come first, so that they stay in the prompt cache when the question is edited.
export async function textWithFiles({ text, files = [] }) {
  return [...await Promise.all(files.map(asCodeBlock)), text].filter(Boolean).join('\n\n')
}
