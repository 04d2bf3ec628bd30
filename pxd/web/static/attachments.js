// The files of a message: pasting, dropping and choosing them, their previews, and their parts in a request.

import { addBlob, blobOf } from './blob_store.js'
import { find, make } from './dom.js'
import { LIMITS, accepted, dataUrl, fitted } from './image_formats.js'
import { attachmentsOf } from './store.js'
import { discard, recall, remember } from './tab_state.js'
import { encodingChoice, extractedText, isPdf, readTextFile, textWithFiles } from './text_files.js'

const SAVE_AFTER_MS = 1000 // A correction is stored after such a pause in typing.
const urls = new Map() // By the attachment's id.
const trays = new WeakMap() // By form.
const correctionName = ({ id }) => `correction.${id}`

// Always plain text, so that opening an attached HTML file runs nothing.
const textBlob = text => new Blob([text], { type: 'text/plain;charset=utf-8' })

function urlOf({ id }, blob) {
  if (!urls.has(id)) urls.set(id, URL.createObjectURL(blob))
  return urls.get(id)
}

// An image's thumbnail, or a file's name. It links to what the model gets.
export function preview(attachment) {
  const { name, note } = attachment, item = make('li')
  const onload = () => item.dispatchEvent(new Event('grown', { bubbles: true }))
  blobOf(attachment).then(blob => {
    if (!blob) return item.prepend(make('span', { className: 'gone' }, `${name} is no longer stored`))
    const href = urlOf(attachment, blob)
    const content = note ? [make('b', {}, name), make('small', {}, note)] : [make('img', { src: href, alt: name, onload })]
    item.prepend(make('a', { href, target: '_blank', title: name, className: note ? 'file' : '' }, ...content))
    onload()
  })
  return item
}

// The attachments of the message that is being written in `form`. Its event `attached` says that they have changed.
export class Tray {
  images = []
  files = []
  #reading = Promise.resolve()
  #list = make('ul', { className: 'attachments tray', ariaLabel: 'Attachments' })
  #errors = make('div', { className: 'refusal', role: 'alert' })
  #corrections = new Map() // The texts that are not stored yet, by attachment.
  #form

  constructor(form) {
    this.#form = form
    trays.set(form, this)
    form.prepend(this.#errors, this.#list)
  }

  add(files) {
    this.#errors.replaceChildren()
    for (const file of files) {
      const name = file.name || 'image', waiting = make('li', { ariaBusy: true }, make('span', { className: 'gone' }, 'Reading …'))
      this.#list.append(waiting)
      this.#reading = this.#reading.then(async () => {
        const read = await readTextFile(file)
        if (read) return this.#showText(file, name, read, waiting)
        if (this.images.length >= LIMITS.count) throw new Error(`The limit is ${LIMITS.count} images.`)
        this.#show('images', await addBlob(await accepted(file), name), waiting)
      }).catch(error => this.#errors.append(make('p', {}, `${name} is not attached. ${error.message}`))).finally(() => waiting.remove())
    }
    find(':scope > textarea', this.#form).focus()
  }

  // Wait for the files that are still being read. Returns false if one of those is refused.
  async finishReading() {
    const known = this.#errors.lastChild
    this.#storeCorrections()
    await this.#reading
    return this.#errors.lastChild === known
  }

  put(message) {
    for (const kind of ['images', 'files']) for (const attachment of message[kind] ?? []) this.#show(kind, { ...attachment })
  }

  take() {
    const { images, files } = this
    for (const item of this.#list.querySelectorAll('li:not([aria-busy])')) item.remove()
    this.#errors.replaceChildren()
    this.#set({ images: [], files: [] })
    return { images, files }
  }

  // `replaced` is the same file's attachment in another encoding.
  async #showText(file, name, read, before, replaced) {
    const attachment = { ...await addBlob(textBlob(read.text), name), note: read.note }
    if (!before.isConnected) return // It was removed meanwhile.
    const others = this.files, item = this.#show('files', attachment, before)
    const choose = encoding => {
      this.#errors.replaceChildren()
      this.#reading = this.#reading.then(async () => this.#showText(file, name, await readTextFile(file, encoding), item, attachment))
        .catch(error => this.#errors.append(make('p', {}, `${name} keeps its encoding. ${error.message}`)))
    }
    if (read.encodings) item.append(encodingChoice(name, read, choose))
    if (!replaced) return
    before.remove()
    this.#set({ files: others.map(other => other === replaced ? attachment : other) })
    find('select', item).focus()
  }

  #show(kind, attachment, before = null) {
    const item = preview(attachment)
    const onclick = () => {
      item.remove()
      this.#corrections.delete(attachment)
      discard(correctionName(attachment))
      this.#set({ [kind]: this[kind].filter(other => other !== attachment) })
      find(':scope > textarea', this.#form).focus()
    }
    item.append(make('button', { type: 'button', ariaLabel: `Remove ${attachment.name}`, title: 'Remove', onclick }, '×'))
    if (isPdf(attachment)) this.#showExtracted(attachment, item)
    this.#list.insertBefore(item, before)
    this.#set({ [kind]: [...this[kind], attachment] })
    return item
  }

  async #showExtracted(attachment, item) {
    const unstored = recall(correctionName(attachment))
    const text = unstored ?? await (await blobOf(attachment))?.text()
    if (text === undefined) return
    let saving
    const onCorrected = ({ target }) => {
      this.#corrections.set(attachment, target)
      remember(correctionName(attachment), target.value) // Unlike a blob, this is written before a reload.
      clearTimeout(saving)
      saving = setTimeout(() => this.#storeCorrections(), SAVE_AFTER_MS)
    }
    item.append(extractedText(attachment.name, text, onCorrected))
    if (unstored !== null) onCorrected({ target: find('textarea', item) })
  }

  // A corrected text gets a blob of its own, since an earlier version of the message may have the old one.
  #storeCorrections() {
    for (const [attachment, field] of this.#corrections) this.#reading = this.#reading.then(async () => {
      const blob = textBlob(field.value)
      const stored = await addBlob(blob, attachment.name)
      discard(correctionName(attachment))
      Object.assign(attachment, stored)
      if (this.#corrections.has(attachment)) remember(correctionName(attachment), field.value)
      find('a', field.closest('li')).href = urlOf(attachment, blob)
      this.#set({})
    }).catch(error => {
      this.#corrections.set(attachment, field) // The message must not be sent with the old text.
      this.#errors.append(make('p', {}, `The correction of ${attachment.name} is not saved. ${error.message}`))
    })
    this.#corrections.clear()
  }

  #set(lists) {
    Object.assign(this, lists)
    this.#form.dispatchEvent(new Event('attached', { bubbles: true }))
  }
}

// Files go to the form in which they are pasted or dropped, or else to `main`.
export function watchFiles(main) {
  const trayAt = event => trays.get(event.target.closest?.('form')) ?? main
  const inChat = () => document.body.dataset.view === 'chat'
  const hasFiles = event => event.dataTransfer.types.includes('Files')
  const dropping = on => find('#chat').classList.toggle('dropping', on)
  addEventListener('paste', event => {
    const { files, types } = event.clipboardData
    if (!inChat() || !files.length || event.target.closest?.('#settings')) return
    // Office programs copy an image of the text along with it. File managers copy the file's name.
    if (types.includes('text/html') && /\s/.test(event.clipboardData.getData('text/plain'))) return
    event.preventDefault()
    trayAt(event).add([...files])
  })
  addEventListener('dragover', event => {
    if (!hasFiles(event)) return
    event.preventDefault() // Else the browser would leave the page for the file.
    dropping(true)
  })
  addEventListener('dragleave', event => event.relatedTarget || dropping(false))
  addEventListener('drop', event => {
    if (!hasFiles(event)) return
    event.preventDefault()
    dropping(false)
    if (!inChat()) location.hash = '#chat'
    trayAt(event).add([...event.dataTransfer.files])
  })
  for (const button of document.querySelectorAll('[data-choose]')) {
    const input = document.getElementById(button.dataset.choose)
    button.addEventListener('click', () => input.click())
    input.addEventListener('change', () => {
      main.add([...input.files])
      input.value = ''
    })
  }
}

// The messages of `turns` for Chat Completions, and a `remark` if their attachments are not the originals.
// `other` is the number of bytes that the rest of the request takes.
export async function asMessages(turns, other) {
  const attachments = turns.flatMap(attachmentsOf)
  const blobs = await Promise.all(attachments.map(blobOf))
  const lost = attachments.filter((_, index) => !blobs[index])
  const stored = (await Promise.all(turns.flatMap(turn => turn.images ?? []).map(blobOf))).filter(Boolean)
  const texts = await Promise.all(turns.map(textWithFiles))
  const needed = attachmentsOf(turns.at(-1)).find(attachment => lost.includes(attachment))
  if (needed) throw new Error(`This browser no longer has ${needed.name}.\nRemove the attachment from the message, and attach it again.`)
  const sent = await fitted(stored, other + new Blob([JSON.stringify(texts)]).size + 64 * turns.length)
  const data = await Promise.all(sent.map(dataUrl))
  const text = words => ({ type: 'text', text: words })
  const part = image => lost.includes(image) ? text('[An image that is no longer available.]\n') : { type: 'image_url', image_url: { url: data.shift() } }
  // Images come first, as in the examples that models learn from.
  const content = (turn, words) => turn.images?.length ? [...turn.images.map(part), ...(words ? [text(words)] : [])] : words
  const scaled = sent.some((blob, index) => blob !== stored[index])
  return {
    messages: turns.map((turn, index) => ({ role: turn.role, content: content(turn, texts[index]) })),
    remark: lost.length ? 'without the attachments that are no longer stored' : scaled ? 'with images scaled down to fit the request' : undefined,
  }
}
