// Keeps attachments in IndexedDB. Local storage has room for one photo at most, and is for the messages, which
// must never be lost for an attachment. A message has `images` and text `files`, each `{ id, name }`.

import { openStore } from './database.js'
import { toast } from './dom.js'

const UNUSED_MS = 7 * 24 * 3600 * 1000
const blobs = new Map() // Promises by id: those that this tab has seen.
const transact = openStore('pxd.images', 'images')

export const newId = () => Date.now().toString(36) + Math.random().toString(36).slice(2, 8)
export const idOfAge = ms => (Date.now() - ms).toString(36) // An id begins with its time.

export async function addBlob(blob, name) {
  const id = newId()
  blobs.set(id, Promise.resolve(blob))
  await keepBlobs([{ id, name }])
  return { id, name }
}

// Resolves to undefined if the browser no longer has it.
export function blobOf({ id }) {
  if (!blobs.has(id)) blobs.set(id, transact('readonly', store => store.get(id)).then(
    stored => stored && new Blob([stored.bytes], { type: stored.type }),
    error => console.warn('an attachment cannot be read', error)))
  return blobs.get(id)
}

export async function keepBlobs(attachments) {
  for (const attachment of attachments) {
    const blob = await blobOf(attachment)
    if (!blob) continue
    try {
      // Safari stores no blobs in private windows.
      const stored = { type: blob.type, bytes: await blob.arrayBuffer() }
      await transact('readwrite', store => store.put(stored, attachment.id))
    } catch {
      toast(`The browser has no room for ${attachment.name}: it will be lost when you leave, but your messages are kept. Delete conversations to free space.`)
    }
  }
}

// Delete what was attached but never sent. A recent attachment may be in another tab's input box.
export async function deleteUnusedBlobs(used) {
  const usedIds = new Set(used.map(({ id }) => id))
  const oldIds = await transact('readonly', store => store.getAllKeys(IDBKeyRange.upperBound(idOfAge(UNUSED_MS))))
  for (const id of oldIds) if (!usedIds.has(id)) await transact('readwrite', store => store.delete(id))
}

// They stay in memory, for Undo.
export function forgetBlobs(attachments) {
  for (const attachment of attachments) {
    blobOf(attachment)
    transact('readwrite', store => store.delete(attachment.id)).catch(() => toast(`The browser could not delete ${attachment.name}.`))
  }
}
