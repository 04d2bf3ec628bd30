// What a tab keeps over a reload: the open conversation, and what is written but not sent yet.

import { toast } from './dom.js'

export const recall = name => JSON.parse(sessionStorage.getItem(`pxd.${name}`))
export const discard = name => sessionStorage.removeItem(`pxd.${name}`)

export function remember(name, value) {
  try {
    sessionStorage.setItem(`pxd.${name}`, JSON.stringify(value))
  } catch {
    toast('This message is too long for the browser to save.')
  }
}
