// The files of a message: pasting, dropping and choosing them, the thumbnails of images, and their parts in a request.

import { find, make, toast } from './dom.js'
import { LIMITS, accepted, dataUrl, fitted } from './image_formats.js'
import { addImage, blobOf } from './image_store.js'
import { appendTextFile, readTextFile } from './text_files.js'

const urls = new Map() // By the image's id.
const trays = new WeakMap() // By form.

export function thumbnail(image) {
  const item = make('li')
  blobOf(image).then(blob => {
    if (!blob) return item.prepend(make('span', { className: 'gone' }, `${image.name} is no longer stored`))
    if (!urls.has(image.id)) urls.set(image.id, URL.createObjectURL(blob))
    const href = urls.get(image.id), onload = () => item.dispatchEvent(new Event('grown', { bubbles: true }))
    item.prepend(make('a', { href, target: '_blank', title: image.name }, make('img', { src: href, alt: image.name, onload })))
  })
  return item
}

// The images of the message that is being written in `form`. Its event `attached` says that they have changed.
export class Tray {
  images = []
  ready = Promise.resolve() // Settles once all files that were added are read.
  #list = make('ul', { className: 'images tray', ariaLabel: 'Attached images' })
  #form

  constructor(form, images = []) {
    this.#form = form
    trays.set(form, this)
    form.prepend(this.#list)
    for (const image of images) this.#show(image)
  }

  add(files) {
    for (const file of files) {
      const name = file.name || 'image', waiting = make('li', { ariaBusy: true }, make('span', { className: 'gone' }, 'Reading …'))
      this.#list.append(waiting)
      this.ready = this.ready.then(async () => {
        const text = await readTextFile(file)
        if (text !== null) return appendTextFile(find('textarea', this.#form), name, text)
        if (this.images.length >= LIMITS.count) throw new Error(`the limit is ${LIMITS.count} images`)
        this.#show(addImage(await accepted(file), name), waiting)
      }).catch(error => toast(`${name} is not attached: ${error.message.replace(/\.$/, '')}.`)).finally(() => waiting.remove())
    }
    find('textarea', this.#form).focus()
  }

  take() {
    const taken = this.images
    for (const item of this.#list.querySelectorAll('li:not([aria-busy])')) item.remove()
    this.#set([])
    return taken
  }

  #show(image, before = null) {
    const item = thumbnail(image)
    const onclick = () => {
      item.remove()
      this.#set(this.images.filter(each => each !== image))
      find('textarea', this.#form).focus()
    }
    item.append(make('button', { type: 'button', ariaLabel: `Remove ${image.name}`, title: 'Remove', onclick }, '×'))
    this.#list.insertBefore(item, before)
    this.#set([...this.images, image])
  }

  #set(images) {
    this.images = images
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

// The messages of `turns` for Chat Completions, and a `remark` if their images are not the originals.
// `other` is the number of bytes that the rest of the request takes.
export async function withImages(turns, other) {
  const images = turns.flatMap(turn => turn.images ?? [])
  const blobs = await Promise.all(images.map(blobOf))
  const lost = images.filter((_, index) => !blobs[index]), stored = blobs.filter(Boolean)
  const needed = turns.at(-1).images?.find(image => lost.includes(image))
  if (needed) throw new Error(`This browser no longer has ${needed.name}. Edit the message, and attach it again`)
  const sent = await fitted(stored, other + new Blob([JSON.stringify(turns.map(turn => turn.text))]).size + 64 * turns.length)
  const data = await Promise.all(sent.map(dataUrl))
  const text = words => ({ type: 'text', text: words })
  const part = image => lost.includes(image) ? text('[An image that is no longer available.]\n') : { type: 'image_url', image_url: { url: data.shift() } }
  // Images come first, as in the examples that models learn from.
  const content = turn => turn.images?.length ? [...turn.images.map(part), ...(turn.text ? [text(turn.text)] : [])] : turn.text
  const scaled = sent.some((blob, index) => blob !== stored[index])
  return {
    messages: turns.map(turn => ({ role: turn.role, content: content(turn) })),
    remark: lost.length ? 'without the images that are no longer stored' : scaled ? 'with images scaled down to fit the request' : undefined,
  }
}
