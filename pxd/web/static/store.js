// Keeps conversations in this browser, and nowhere else. `records.js` stores them, and `blob_store.js` their attachments.
//
// A conversation is a tree, since a prompt can be edited and a reply regenerated. `turns` has all of it, by id.
// Each turn has the id of its `parent`, or ROOT. `last` is the id of the turn at the end of what is shown.
//
// Tabs cannot overwrite each other's messages: each turn has a record of its own, and only the
// tab that made a turn changes it. The document's event `stored` says that another tab has written something.

import { blobOf, forgetBlobs, idOfAge, keepBlobs, newId } from './blob_store.js'
import { dataUrl } from './image_formats.js'
import { eraseRecord, hasAllRecords, readRecord, recordKeys, writeRecord } from './records.js'
import { textWithFiles } from './text_files.js'

const ROOT = -1
const ORPHAN_AFTER_MS = 60000
const chatKey = chat => `pxd.chat.${chat.id}`
const turnKey = (chat, turn) => `pxd.turn.${chat.id}.${turn.id}`
const seen = new Map() // The JSON of each key, as this tab last read or wrote it.
export const chats = new Map()

function load(key) {
  const [, kind, chatId, turnId] = key.match(/^pxd\.(chat|turn)\.([^.]+)\.?(.*)/) ?? []
  const json = readRecord(key), chat = chats.get(chatId)
  if (!kind || json === (seen.get(key) ?? null)) return
  if (json === null) {
    seen.delete(key)
    if (kind === 'turn') return chat?.turns.delete(turnId)
    chats.delete(chatId)
    return eraseTurns(chatId) // This tab may have saved a reply before it heard of the deletion.
  }
  if (kind === 'turn' && !chat) return
  try {
    const record = JSON.parse(json)
    if (kind === 'turn') chat.turns.set(turnId, Object.assign(chat.turns.get(turnId) ?? {}, record))
    else {
      // Earlier versions kept the turns in this record, with their index as id. Those stay there.
      const inline = (record.turns ?? []).map((turn, id) => [id, { ...turn, id, created: id }])
      chats.set(chatId, Object.assign(chat ?? {}, record, { turns: new Map([...inline, ...chat?.turns ?? []]) }))
    }
    seen.set(key, json)
  } catch (error) {
    console.warn('a conversation cannot be read', key, error)
  }
}

// Sorting puts each conversation before its turns.
function refresh(keys = [...seen.keys(), ...recordKeys()]) {
  new Set(keys.sort()).forEach(load)
  document.dispatchEvent(new Event('stored'))
}

refresh()
if (hasAllRecords) eraseOrphans()
// A conversation's turns may have come before it, by the other storage.
document.addEventListener('record', ({ detail: key }) => refresh(key?.startsWith('pxd.turn.') ? [key] : undefined))
// A suspended tab misses events.
document.addEventListener('visibilitychange', () => document.hidden || refresh())

function write(key, record) {
  const json = JSON.stringify(record)
  writeRecord(key, json)
  seen.set(key, json)
}

function erase(key) {
  eraseRecord(key)
  seen.delete(key)
}

function eraseTurns(chatId) {
  for (const key of recordKeys()) if (key.startsWith(`pxd.turn.${chatId}.`)) erase(key)
}

// Erase what a closing tab has saved of a deleted conversation. A new turn may have come before its conversation.
function eraseOrphans() {
  for (const key of recordKeys()) {
    const [, chatId, turnId] = key.match(/^pxd\.turn\.([^.]+)\.(.*)/) ?? []
    if (chatId && readRecord(chatKey({ id: chatId })) === null && turnId < idOfAge(ORPHAN_AFTER_MS)) erase(key)
  }
}

export function begin(model = '') {
  return { id: newId(), title: '', changed: Date.now(), model, settings: {}, turns: new Map(), last: ROOT }
}

const isInline = turn => typeof turn.id === 'number'
export const attachmentsOf = message => [...message.images ?? [], ...message.files ?? []]
export const allTurns = chat => [...chat.turns.values()].sort((one, other) => one.created - other.created)

// Change a conversation's own fields. It is stored from its first turn on.
export function update(chat, changes) {
  load(chatKey(chat))
  Object.assign(chat, changes)
  if (!chat.turns.size) return
  chats.set(chat.id, chat)
  write(chatKey(chat), { ...chat, turns: allTurns(chat).filter(isInline) })
}

export function keep(chat, turn) {
  load(chatKey(chat)) // Another tab may have deleted it.
  if (chats.get(chat.id) === chat) write(turnKey(chat, turn), turn)
}

// Add a turn after the turn `parent`, or at the start, and show it.
export function add(chat, parent, fields) {
  const turn = { ...fields, id: newId(), created: Date.now(), parent: parent?.id ?? ROOT }
  chat.turns.set(turn.id, turn)
  update(chat, { last: turn.id, changed: Date.now() })
  keep(chat, turn)
  return turn
}

// Remove `turns`, to which nothing replies, and show the turn `last` again.
export function retract(chat, turns, last) {
  for (const turn of turns) {
    chat.turns.delete(turn.id)
    erase(turnKey(chat, turn))
  }
  update(chat, { last })
  if (!chat.turns.size) forget(chat)
}

export function forget(chat) {
  chats.delete(chat.id)
  erase(chatKey(chat))
  eraseTurns(chat.id)
  forgetBlobs(allTurns(chat).flatMap(attachmentsOf))
}

export async function restore(chat) {
  await keepBlobs(allTurns(chat).flatMap(attachmentsOf))
  update(chat, {})
  for (const turn of allTurns(chat)) if (!isInline(turn)) keep(chat, turn)
}

export const latest = () => [...chats.values()].sort((one, other) => other.changed - one.changed)

// The conversations that have all words of `query` in their title, their messages or the names of their attachments.
export function search(query) {
  const words = query.toLowerCase().match(/\S+/g)
  if (!words) return latest()
  return latest().filter(chat => {
    const said = allTurns(chat).flatMap(turn => [turn.text, ...attachmentsOf(turn).map(({ name }) => name)])
    const text = [chat.title, ...said].join('\n').toLowerCase()
    return words.every(word => text.includes(word))
  })
}

// The turns from the first to `last`. The conversation's own `last` is missing if storage was full.
export function path(chat, last = chat.turns.has(chat.last) ? chat.last : allTurns(chat).at(-1)?.id) {
  const turns = []
  for (let turn = chat.turns.get(last); turn; turn = chat.turns.get(turn.parent)) turns.unshift(turn)
  return turns
}

export const children = (chat, id) => allTurns(chat).filter(turn => turn.parent === id)

// Show this version of a turn, with what was said last after it.
export function choose(chat, turn) {
  const next = children(chat, turn.id).at(-1)
  if (next) choose(chat, next)
  else update(chat, { last: turn.id })
}

async function imageAsMarkdown(image) {
  const blob = await blobOf(image)
  return `![${image.name.replace(/[[\]\\]/g, '\\$&')}](${blob ? await dataUrl(blob) : ''})\n\n`
}

export async function asMarkdown(chat) {
  const said = path(chat).map(async turn => {
    const images = await Promise.all((turn.images ?? []).map(imageAsMarkdown))
    return `## ${turn.role === 'user' ? 'You' : turn.model || 'Assistant'}\n\n${images.join('')}${await textWithFiles(turn)}\n`
  })
  return [`# ${chat.title}\n`, ...await Promise.all(said)].join('\n')
}
