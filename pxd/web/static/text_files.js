// Reads the text of attached files, and puts it into a message for the model. The node decodes text files and PDFs.

import { blobOf } from './blob_store.js'
import { count, make } from './dom.js'
import { LIMITS, dataUrl } from './image_formats.js'
import { request } from './node.js'

const SAMPLE_LINES = 3
const PDF_NOTE = 'only the text is read'

export const isPdf = ({ note }) => Boolean(note?.includes(PDF_NOTE))

async function toBase64(blob) {
  return (await dataUrl(blob)).split(',')[1] ?? ''
}

async function readPdf(file) {
  if (file.size > LIMITS.pdf) throw new Error(`The PDF is larger than ${LIMITS.pdf >> 20} MiB.\nAttach only the pages that you need.`)
  const pdf = await (await request('/page/pdf', { pdf: await toBase64(file) })).json()
  const unread = pdf.num_pages_without_text ? ` (${pdf.num_pages_without_text} without text)` : ''
  return { text: pdf.text, note: `${count(pdf.num_pages, 'page')}${unread} · ${PDF_NOTE}, and no drawings, such as drawn ticks` }
}

// Returns the file's `text` and a `note` to show with it, or null if it is neither a PDF nor text. Throws the reason for a refusal.
// If it is not Unicode, there are also the `encodings` that the user may choose instead.
export async function readTextFile(file, encoding = '') {
  if (file.type.startsWith('image/')) return null
  if (file.type === 'application/pdf' || await file.slice(0, 5).text() === '%PDF-') return readPdf(file)
  if (file.size > LIMITS.text && file.type.startsWith('text/')) throw new Error(`A text file can have at most ${LIMITS.text >> 10} KiB.\nAttach only the part that you need.`)
  if (file.size > LIMITS.text) return null
  let decoded
  try {
    decoded = await (await request('/page/text', { file: await toBase64(file), languages: navigator.languages.slice(0, 64), encoding })).json()
  } catch (error) {
    if (error.cause === 'not_text' && !encoding) return null
    throw error
  }
  const notice = encoding ? `read as ${encoding}` : decoded.notice
  const note = [decoded.text.trim() ? count(decoded.text.trimEnd().split('\n').length, 'line') : 'empty', notice].filter(Boolean).join(' · ')
  return { text: decoded.text, note, encodings: notice && decoded.encodings }
}

// Shows the first lines in which encodings differ, since only a reader can tell whether the right one was chosen.
export function encodingChoice(name, { text, encodings }, choose) {
  const sample = (text.match(/.{0,30}[^\0-\x7f].{0,50}/g) ?? []).slice(0, SAMPLE_LINES)
  const options = Object.entries(encodings).map(([value, script]) => make('option', { value }, `${script} (${value})`))
  const onchange = ({ target }) => {
    choose(target.value)
    target.value = ''
  }
  return make('div', { className: 'encoding' }, make('pre', {}, sample.join('\n')),
    make('select', { ariaLabel: `Encoding of ${name}`, onchange }, make('option', { value: '', disabled: true, selected: true }, 'Wrong letters? Choose an encoding'), ...options))
}

// No extraction is right for every PDF, so the user sees what the model will get.
export function extractedText(name, text, oninput) {
  const field = make('textarea', { value: text, rows: 8, wrap: 'off', spellcheck: false, ariaLabel: `Text of ${name}`, oninput })
  // Phones have no handle for resizing it.
  const enlarge = make('button', { type: 'button', onclick: () => {
    field.style.height = enlarge.textContent === 'Enlarge' ? '55vh' : ''
    enlarge.textContent = field.style.height ? 'Shrink' : 'Enlarge'
  } }, 'Enlarge')
  return make('div', { className: 'extracted' }, make('small', {}, 'The model gets this text. You can correct it here. ', enlarge), field)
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
