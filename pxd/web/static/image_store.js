// Keeps the images of conversations in IndexedDB. Local storage has room for one photo at most, and
// is for the texts, which must never be lost for an image. A turn has `images`, each `{ id, name }`.

import { toast } from './dom.js'

const blobs = new Map() // Promises by id: those that this tab has seen.
const unsaved = new Set()
let database

async function transact(mode, act) {
  database ??= new Promise((resolve, reject) => {
    const opening = indexedDB.open('pxd.images')
    opening.onupgradeneeded = () => opening.result.createObjectStore('images')
    opening.onsuccess = () => resolve(opening.result)
    opening.onerror = () => reject(opening.error)
  })
  const transaction = (await database).transaction('images', mode)
  const request = act(transaction.objectStore('images'))
  return new Promise((resolve, reject) => {
    transaction.oncomplete = () => resolve(request.result)
    transaction.onabort = () => reject(transaction.error)
  })
}

export const newId = () => Date.now().toString(36) + Math.random().toString(36).slice(2, 8)

export function addImage(blob, name) {
  const id = newId()
  blobs.set(id, Promise.resolve(blob))
  unsaved.add(id)
  return { id, name }
}

// Resolves to undefined if the browser no longer has it.
export function blobOf({ id }) {
  if (!blobs.has(id)) blobs.set(id, transact('readonly', store => store.get(id)).then(
    stored => stored && new Blob([stored.bytes], { type: stored.type }),
    error => console.warn('an image cannot be read', error)))
  return blobs.get(id)
}

export async function keepImages(images) {
  for (const image of images.filter(({ id }) => unsaved.delete(id))) {
    const blob = await blobOf(image)
    if (!blob) continue
    try {
      // Safari stores no blobs in private windows.
      const stored = { type: blob.type, bytes: await blob.arrayBuffer() }
      await transact('readwrite', store => store.put(stored, image.id))
    } catch {
      toast(`The browser has no room for ${image.name}: it will be lost when you leave, but the text is kept. Delete conversations to free space.`)
    }
  }
}

// They stay in memory, for Undo.
export function forgetImages(images) {
  for (const image of images) {
    blobOf(image)
    unsaved.add(image.id)
    transact('readwrite', store => store.delete(image.id)).catch(() => toast(`The browser could not delete ${image.name}.`))
  }
}
