// Reads the text of attached files, and puts it into a message for the model. The node decodes text files and PDFs.

import { blobOf } from './blob_store.js'
import { count } from './dom.js'
import { LIMITS, dataUrl } from './image_formats.js'
import { request } from './node.js'

async function toBase64(blob) {
  return (await dataUrl(blob)).split(',')[1] ?? ''
}

async function readPdf(file) {
  if (file.size > LIMITS.pdf) throw new Error(`The PDF is larger than ${LIMITS.pdf >> 20} MiB.\nAttach only the pages that you need.`)
  const pdf = await (await request('/page/pdf', { pdf: await toBase64(file) })).json()
  const unread = pdf.num_pages_without_text ? ` (${pdf.num_pages_without_text} without text)` : ''
  return { text: pdf.text, note: `${count(pdf.num_pages, 'page')}${unread} · only the text is read` }
}

// Returns the file's `text` and a `note` to show with it, or null if it is neither a PDF nor text within the limit. Throws the reason for a refusal.
export async function readTextFile(file) {
  if (file.type.startsWith('image/')) return null
  if (file.type === 'application/pdf' || await file.slice(0, 5).text() === '%PDF-') return readPdf(file)
  if (file.size > LIMITS.text) return null
  let decoded
  try {
    decoded = await (await request('/page/text', { file: await toBase64(file) })).json()
  } catch (error) {
    if (error.cause === 'not_text') return null
    throw error
  }
  const guess = decoded.guessed_encoding ? ` · read as ${decoded.guessed_encoding}` : ''
  return { text: decoded.text, note: count(decoded.text.trimEnd().split('\n').length, 'line') + guess }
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
