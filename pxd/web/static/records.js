// Stores texts by key, for all tabs. The document's event `record` names a key that another tab has changed.
//
// A record goes to local storage, which is written at once, even by a tab that is closing. That has room for about
// 5 MB, so what does not fit overflows into IndexedDB. A record that has overflowed stays there.
// It leaves an empty text behind, or a suspended tab would take it for deleted.

import { openStore } from './database.js'
import { toast } from './dom.js'
import { SPARE } from './node.js'

const transact = openStore('pxd.overflow', 'records')
const overflow = new Map() // A copy of that store.
const otherTabs = new BroadcastChannel('pxd.overflow')

const announce = key => document.dispatchEvent(new CustomEvent('record', { detail: key }))
addEventListener('storage', ({ key }) => announce(key))
otherTabs.onmessage = ({ data: [key, text] }) => {
  if (text === null) overflow.delete(key)
  else overflow.set(key, text)
  announce(key)
}

export let hasAllRecords = true
try {
  for (const [key, text] of await transact('readonly', store => store.getAll())) if (!overflow.has(key)) overflow.set(key, text)
} catch (error) {
  hasAllRecords = false
  console.warn('IndexedDB cannot be read', error)
}

function fitsLocalStorage(key, text) {
  try {
    localStorage.setItem(SPARE, ' '.repeat(512))
    localStorage.setItem(key, text)
    return true
  } catch {
    return false
  }
}

export const recordKeys = () => [...Object.keys(localStorage), ...overflow.keys()]
export const readRecord = key => overflow.get(key) ?? localStorage.getItem(key)

export function writeRecord(key, text) {
  if (!overflow.has(key) && fitsLocalStorage(key, text)) return
  overflow.set(key, text)
  otherTabs.postMessage([key, text])
  transact('readwrite', store => store.put([key, text], key)).then(
    () => overflow.has(key) && localStorage.getItem(key) && localStorage.setItem(key, ''),
    () => toast('The browser cannot store more. Export this conversation, or its latest messages will be lost when you leave.'))
}

export function eraseRecord(key) {
  localStorage.removeItem(key)
  if (!overflow.delete(key)) return
  otherTabs.postMessage([key, null])
  transact('readwrite', store => store.delete(key)).catch(() => toast('The browser could not delete all of this conversation.'))
}
