// Keeps conversations in this browser, and nowhere else. `image_store.js` has their images.
//
// A conversation is a tree, since a prompt can be edited and a reply regenerated. `turns` lists all
// of it; each turn has the number of its `parent`, or -1. `last` is the turn at the end of what is shown.

import { toast } from './dom.js'
import { dataUrl } from './image_formats.js'
import { blobOf, forgetImages, keepImages, newId } from './image_store.js'

const PREFIX = 'pxd.chat.'
export const chats = new Map()

function read(key) {
  try {
    const chat = JSON.parse(localStorage.getItem(key))
    chats.set(chat.id, chat)
  } catch {
    console.warn('a conversation cannot be read', key)
  }
}

Object.keys(localStorage).filter(key => key.startsWith(PREFIX)).forEach(read)

export function begin(like) {
  return { id: newId(), title: '', changed: Date.now(), model: like?.model ?? '', settings: { ...like?.settings }, turns: [], last: -1 }
}

const imagesOf = chat => chat.turns.flatMap(turn => turn.images ?? [])

export function keep(chat) {
  chat.changed = Date.now()
  chats.set(chat.id, chat)
  try {
    localStorage.setItem(PREFIX + chat.id, JSON.stringify(chat))
    keepImages(imagesOf(chat))
  } catch {
    toast('Browser storage is full: delete some conversations, or this one will be lost when you leave.')
  }
}

export function forget(chat) {
  chats.delete(chat.id)
  localStorage.removeItem(PREFIX + chat.id)
  forgetImages(imagesOf(chat))
}

export const latest = () => [...chats.values()].sort((one, other) => other.changed - one.changed)

export function path(chat, last = chat.last) {
  const turns = []
  for (let number = last; number >= 0; number = chat.turns[number].parent) turns.unshift(number)
  return turns
}

// The numbers of all versions of a turn.
export function versions(chat, number) {
  const { parent, role } = chat.turns[number]
  return chat.turns.flatMap((turn, each) => turn.parent === parent && turn.role === role ? [each] : [])
}

// Show this version of a turn, with what was said last after it.
export function choose(chat, number) {
  chat.last = number
  for (let next = number; next >= 0; next = chat.turns.findLastIndex(turn => turn.parent === chat.last))
    chat.last = next
}

export function add(chat, parent, turn) {
  chat.turns.push({ ...turn, parent })
  chat.last = chat.turns.length - 1
  return chat.last
}

async function imageAsMarkdown(image) {
  const blob = await blobOf(image)
  return `![${image.name.replace(/[[\]\\]/g, '\\$&')}](${blob ? await dataUrl(blob) : ''})\n\n`
}

export async function asMarkdown(chat) {
  const said = path(chat).map(number => chat.turns[number]).map(async turn => {
    const images = await Promise.all((turn.images ?? []).map(imageAsMarkdown))
    return `## ${turn.role === 'user' ? 'You' : turn.model || 'Assistant'}\n\n${images.join('')}${turn.text}\n`
  })
  return [`# ${chat.title}\n`, ...await Promise.all(said)].join('\n')
}
