// The chat: conversations, prompts and replies.

import { Tray, asMessages, preview, watchFiles } from './attachments.js'
import { deleteUnusedBlobs } from './blob_store.js'
import { ask, writer } from './completion.js'
import { copy, count, currentView, find, make, toast, withCode } from './dom.js'
import { openMenu } from './frame.js'
import { ConnectionLost } from './node.js'
import { discard, recall, remember } from './tab_state.js'
import { usable } from './usable_models.js'
import { add, allTurns, asMarkdown, attachmentsOf, begin, chats, children, choose, forget, keep, latest, path, restore, retract, search, update } from './store.js'

const prompt = find('#prompt'), send = find('#send'), scroll = find('#scroll'), turns = find('#turns')
const settings = find('#settings'), models = find('#model'), thinking = find('#thinking'), refusal = find('#refusal')
const tray = new Tray(find('#ask'))
const IDEAS = ['Explain recursion with an example in Python', 'Plan a weekend in Lisbon', 'Write a friendly reminder of an unpaid bill']
const OTHERS = '#models' // Leads to the view of this name.
const NEW_CHAT = '#chat/new' // The address of a conversation that has no message yet.
const CONNECTION_LOST = 'The connection to pxd was lost.'
const LEAVING_EVENTS = ['beforeunload', 'pagehide']
const SAVE_EVERY_MS = 1000
const ABANDONED_AFTER_MS = 5000 // A reply that was not saved for so long has lost the tab that wrote it.
const running = new Map() // Turns that are being generated, and how to stop each.
const waits = new Map() // Why such a turn makes no progress now.
const views = new WeakMap() // What shows each turn, so that nothing is drawn twice.

let chat = begin()
let deleted = [] // The conversations that Undo brings back.
let autoScroll = true // Whether the end of the reply stays in view.
let served = new Map() // The `ChatModel`s of ../dashboard.py, by name.
let withVision = [], textOnly = [] // The models on offer that see images, and the others.

export function openChats() {
  const draft = recall('draft') ?? {}
  const first = chatAt(location.hash) ?? chatAt(recall('address') ?? '') ?? latest()[0] ?? begin()
  open(first.turns.size ? first : Object.assign(first, draft.chat))
  addEventListener('hashchange', () => {
    const addressed = location.hash !== addressOf(chat) && chatAt(location.hash)
    if (addressed) open(addressed)
    else showAddress()
  })
  find('#ask').addEventListener('submit', async event => {
    event.preventDefault()
    const busy = current()
    if (busy) return running.get(busy).abort()
    if (!await tray.finishReading() || current()) return
    const text = prompt.value.trim()
    if (!(text || attachmentsOf(tray).length) || refuses(tray.images) || refusesWhileBusy()) return
    prompt.value = ''
    sendNew(text)
  })
  watchFiles(tray)
  find('#ask').addEventListener('attached', warnOfImages)
  for (const name of ['input', 'change', 'attached']) find('#chat').addEventListener(name, saveDraft)
  prompt.value = '' // Firefox restores it, too.
  prompt.readOnly = false // What was typed while the conversations loaded would now be gone.
  putInInputBox(draft)
  deleteUnusedBlobs([tray, ...latest().flatMap(allTurns)].flatMap(attachmentsOf))
    .catch(error => console.warn('unused attachments cannot be deleted', error))
  prompt.addEventListener('keydown', event => {
    if (event.key !== 'Enter' || event.shiftKey || event.isComposing || current()) return
    event.preventDefault()
    find('#ask').requestSubmit()
  })
  // Escape stops a reply only if it has nothing else to close. Capturing sees that before it is closed.
  addEventListener('keydown', event => {
    const isForOther = currentView() !== 'chat' || find('body.menu, dialog[open]') || event.target.closest('.edit, #settings, #chat-search')
    if (event.key === 'Escape' && !event.isComposing && !isForOther) running.get(current())?.abort()
  }, { capture: true })
  for (const button of document.querySelectorAll('[data-new]')) button.addEventListener('click', () => {
    goTo(beginNext())
    prompt.focus()
  })
  document.addEventListener('click', ({ target }) => {
    if (!target.dataset.chatWith) return
    find('[data-new]').click()
    useModel(target.dataset.chatWith)
  })
  find('#tune').addEventListener('click', () => {
    showSettings(settings.hidden)
    if (!settings.hidden) settings.elements[0].focus()
  })
  settings.addEventListener('submit', event => event.preventDefault())
  settings.addEventListener('input', ({ target }) => {
    update(chat, { settings: { ...chat.settings, [target.name]: target.value } })
    markSettings()
  })
  thinking.addEventListener('change', () => update(chat, { thinking: thinking.value }))
  find('#chat-search').addEventListener('input', list)
  find('#rename').addEventListener('click', () => {
    const title = window.prompt('Name of this conversation', chat.title)?.trim()
    if (title) update(chat, { title: title.slice(0, 200) })
    list()
  })
  models.addEventListener('change', () => {
    if (models.value === OTHERS) {
      location.hash = OTHERS
      return offerModels()
    }
    useModel(models.value)
  })
  find('#save').addEventListener('click', async () => {
    const file = URL.createObjectURL(new Blob([await asMarkdown(chat)], { type: 'text/markdown' }))
    make('a', { href: file, download: `${chat.title.replace(/[^\p{L}\p{N} -]/gu, '').trim() || 'chat'}.md` }).click()
    setTimeout(() => URL.revokeObjectURL(file), 10000)
  })
  find('#delete').addEventListener('click', () => {
    deleted = [...find('#undo') ? deleted : [], chat]
    running.get(current())?.abort()
    forget(chat)
    open(latest()[0] ?? beginNext())
    toast(`${count(deleted.length, 'conversation')} deleted.`, make('button', { type: 'button', id: 'undo', onclick: undoDeletions }, 'Undo'))
  })
  let top = 0
  scroll.addEventListener('scroll', () => {
    // An image that loads moves the end away, too; only scrolling up leaves it.
    autoScroll = scroll.scrollHeight - scroll.scrollTop - scroll.clientHeight < 60 || (autoScroll && scroll.scrollTop >= top)
    top = scroll.scrollTop
  })
  const follow = () => { if (autoScroll) scroll.scrollTop = scroll.scrollHeight }
  turns.addEventListener('grown', follow)
  new ResizeObserver(follow).observe(scroll)
  document.addEventListener('cluster', offerModels)
  document.addEventListener('stored', () => {
    const isDeleted = chat.turns.size && chats.get(chat.id) !== chat
    if (isDeleted) return open(chats.get(chat.id) ?? beginNext())
    for (const turn of path(chat)) views.get(turn)?.grow()
    show()
  })
}

const isOffered = model => withVision.includes(model) || textOnly.includes(model)
const beginNext = () => begin(isOffered(chat.model) ? chat.model : '')
const current = () => allTurns(chat).find(turn => running.has(turn))

const isWrittenElsewhere = turn => !running.has(turn) && Math.abs(Date.now() - turn.writingAt) < ABANDONED_AFTER_MS
const addressOf = ({ id, turns }) => turns.size ? `#chat/${id}` : NEW_CHAT

// The conversation that an address names, if it names one.
function chatAt(address) {
  if (!address.startsWith('#chat/')) return
  const stored = chats.get(address.slice('#chat/'.length))
  if (!stored && address !== NEW_CHAT) toast('This browser does not have that conversation.')
  return stored ?? beginNext()
}

function showAddress() {
  // Until the first conversation, there is nothing to tell apart.
  if (!chats.size && !recall('address')) return
  const address = addressOf(chat)
  remember('address', address)
  if (currentView() === 'chat' && location.hash !== address) history.replaceState(null, '', address)
}

// Open a conversation as a step that Back undoes.
function goTo(next) {
  location.hash = addressOf(next)
  open(next)
}

async function undoDeletions() {
  const restored = deleted
  toast('Restoring …')
  for (const gone of restored) await restore(gone)
  goTo(restored[0])
  toast('Restored.')
}

function showSettings(isShown) {
  settings.hidden = !isShown
  find('#tune').setAttribute('aria-expanded', isShown)
}

// The closed panel must show that it changes what the model gets.
function markSettings() {
  const isChanged = Object.values(chat.settings).some(value => value.trim())
  find('#tune').classList.toggle('changed', isChanged)
  find('#tune').title = isChanged ? 'This conversation has its own settings' : ''
}

function open(next) {
  chat = next
  autoScroll = true
  refusal.replaceChildren()
  openMenu(false)
  show()
  saveDraft()
}

// The draft includes the choices for a conversation that is not stored yet.
function saveDraft() {
  const choices = chat.turns.size ? {} : { model: chat.model, settings: chat.settings, thinking: chat.thinking }
  remember('draft', { text: prompt.value, images: tray.images, files: tray.files, chat: choices })
}

function putInInputBox(message) {
  prompt.value = [message.text, prompt.value].filter(Boolean).join('\n\n')
  tray.put(message)
  saveDraft()
}

function useModel(model) {
  update(chat, { model })
  offerModels()
}

function offerModels() {
  served = new Map(JSON.parse(find('#badge').dataset.served).map(model => [model.name, model]))
  const offered = usable([...served.keys()], offerModels)
  withVision = offered.filter(name => served.get(name).capabilities.includes('vision'))
  textOnly = offered.filter(name => !withVision.includes(name))
  // Models come and go, and their order changes. Only the user moves a conversation to another one.
  const spoke = allTurns(chat).findLast(turn => turn.model)?.model
  const chosen = chat.model || spoke || offered[0]
  const names = [...new Set([...offered, chosen].filter(Boolean))]
  const state = name => offered.includes(name) ? served.get(name).state : 'not available'
  const facts = name => [withVision.includes(name) && 'vision', state(name) !== 'loaded' && state(name)].filter(Boolean).join(', ')
  const labels = names.map(name => facts(name) ? `${name} (${facts(name)})` : name)
  if (labels.join('\n') !== [...models.options].slice(0, -1).map(option => option.text).join('\n'))
    models.replaceChildren(...names.map((name, index) => make('option', { value: name }, labels[index])),
      make('option', { value: OTHERS }, 'Other models …'))
  if (models.value !== chosen) models.value = chosen
  find('[data-choose=camera]').hidden = textOnly.includes(chosen)
  thinking.parentElement.hidden = !canThink()
  greet()
  warnOfModel(offered[0])
  warnOfImages()
  showContext()
}

const canThink = () => served.get(models.value)?.capabilities.includes('thinking')

// Only a finished reply has a token count, and only a loaded model a context length.
function showContext() {
  const shown = path(chat), counted = shown.findLast(turn => turn.used), gauge = find('#context')
  const max = served.get(models.value)?.context || (counted?.model === models.value && counted.context)
  gauge.hidden = !(counted && max)
  if (gauge.hidden) return
  Object.assign(find('meter', gauge), { max, high: 0.85 * max, value: counted.used })
  find('span', gauge).textContent = `${counted.used.toLocaleString('en')}${counted === shown.at(-1) ? '' : '+'} of ${count(max, 'token')}`
}

const cannotSee = () => `${models.value} cannot see images.`

// Say so before a message is sent, and offer a model that can see.
function warnOfImages() {
  const inHistory = path(chat).some(turn => turn.images?.length)
  const applies = textOnly.includes(models.value) && (tray.images.length || inHistory)
  offerOther(find('#no-vision'), applies && cannotSee(), withVision[0], 'Pull a vision model')
}

function warnOfModel(other) {
  const isGone = models.value && !isOffered(models.value)
  offerOther(find('#model-gone'), isGone && `${models.value} is not available.`, other, 'See the models')
}

function offerOther(notice, problem, other, linkText) {
  const remedy = other
    ? make('button', { type: 'button', onclick: () => { useModel(other); prompt.focus() } }, `Use ${other}`)
    : make('a', { href: OTHERS }, linkText)
  const fresh = make('p', {}, ...(problem ? [problem, ' ', remedy] : []))
  if (fresh.textContent !== notice.textContent) notice.replaceChildren(...fresh.childNodes)
}

// Say why a request cannot be sent with these images and the conversation's settings, if so.
function refuses(images) {
  if (!settings.checkValidity()) {
    showSettings(true)
    return !settings.reportValidity()
  }
  if (!images.length || !textOnly.includes(models.value)) return false
  toast(`Not sent: ${cannotSee()} Remove them, or choose ${withVision[0] ?? 'a vision model'}.`)
  return true
}

// The model would get only the beginning of that reply.
function refusesWhileBusy() {
  const isBusy = path(chat).some(isWrittenElsewhere)
  if (isBusy) toast('Not sent: another tab is still writing the last reply.')
  return isBusy
}

function greet() {
  find('[data-model]').textContent = models.value.split('/').pop() || 'your machines'
  const on = document.querySelector(`[data-key="model ${CSS.escape(models.value)}"]`)?.dataset.summary
  find('#where').textContent = on ? `${on}. What you write stays on these machines.` : ''
  find('#none').hidden = Boolean(models.value)
  const ideas = { demo: ['What is 17 + 25?', 'What is 90 - 34?'], '': [] }[models.value] ?? IDEAS
  if (find('#ideas').childElementCount !== ideas.length)
    find('#ideas').replaceChildren(...ideas.map(idea =>
      make('button', { type: 'button', onclick: async () => await tray.finishReading() && !refuses(tray.images) && sendNew(idea) }, idea)))
}

function show() {
  const articles = path(chat).map(turn => view(turn).article)
  articles.forEach((article, index) => {
    const before = turns.children[index]
    if (before !== article) before ? before.replaceWith(article) : turns.append(article)
  })
  while (turns.children.length > articles.length) turns.lastChild.remove()
  for (const turn of path(chat)) {
    const unsent = turn.role === 'user' && recall(editName(turn))
    if (unsent) edit(turn, unsent)
  }
  find('#hello').hidden = articles.length > 0
  // Hiding these buttons would move Settings from under the pointer.
  for (const id of ['#rename', '#save', '#delete']) find(id).disabled = !articles.length
  for (const field of settings.elements) {
    const value = chat.settings[field.name] ?? ''
    if (field.value !== value) field.value = value
  }
  thinking.value = chat.thinking ?? ''
  markSettings()
  showAddress()
  list()
  showBusy()
  offerModels()
  if (autoScroll) scroll.scrollTop = scroll.scrollHeight
}

function showBusy() {
  const busy = Boolean(current())
  send.textContent = busy ? 'Stop' : 'Send'
  send.classList.toggle('stop', busy)
}

let listed = ''
function list() {
  const query = find('#chat-search').value, matches = search(query)
  find('#chat-search').hidden = !query && !matches.length
  find('#no-match').textContent = query && !matches.length ? 'No conversation matches.' : ''
  // Another tab saves its reply every second, which must not take the focus from this list.
  const fresh = JSON.stringify([chat.id, matches.map(({ id, title }) => [id, title])])
  if (fresh === listed) return
  listed = fresh
  find('#chats').replaceChildren(...matches.map(({ id, title }) => {
    const entry = make('button', { type: 'button', title, onclick: () => goTo(chats.get(id)) }, title)
    if (id === chat.id) entry.setAttribute('aria-current', 'true')
    return make('li', {}, entry)
  }))
}

const isRefusal = turn => Boolean(turn?.error) && !turn.text && !turn.reasoning
const button = (words, onclick, label = words) => make('button', { type: 'button', onclick, title: label, ariaLabel: label }, words)

// One turn of the conversation, with what can be done with it.
function view(turn) {
  const all = children(chat, turn.parent), index = all.indexOf(turn)
  const known = views.get(turn), versions = all.map(({ id }) => id).join()
  if (known?.versions === versions || known?.article.querySelector('form.edit')) return known
  const text = make('div', { className: 'text' })
  let grow = () => {}
  const turnTo = other => () => { choose(chat, all[other]); show() }
  const tools = make('div', { className: 'tools' },
    button('Copy', event => copy(turn.text, event.target)))
  const article = make('article', { className: turn.role }, make('h2', { className: 'sr-only' }, turn.role === 'user' ? 'You' : 'Assistant'))
  if (turn.role === 'user') {
    const previews = attachmentsOf(turn).map(preview)
    if (previews.length) text.append(make('ul', { className: 'attachments', ariaLabel: 'Attachments' }, ...previews))
    text.append(turn.text)
    tools.append(button('Edit', () => edit(turn)))
    article.append(text, tools)
  } else {
    const reasoningText = make('div', { className: 'plain' })
    const summary = make('summary')
    const reasoning = make('details', { className: 'reasoning' }, summary, reasoningText)
    const foot = make('p', { className: 'foot' })
    const write = writer(text)
    const question = chat.turns.get(turn.parent)
    const again = start => () => refuses(question.images ?? []) || generate(question, { start })
    const resume = button('Continue', again(turn))
    tools.append(resume, button('Regenerate', again()))
    let recheck
    grow = () => {
      const busy = running.has(turn) || isWrittenElsewhere(turn)
      clearTimeout(recheck)
      if (isWrittenElsewhere(turn)) recheck = setTimeout(grow, ABANDONED_AFTER_MS)
      article.ariaBusy = busy
      reasoning.hidden = !turn.reasoning
      if (reasoningText.textContent !== turn.reasoning) reasoningText.textContent = turn.reasoning
      summary.textContent = busy && !turn.text ? 'Thinking …' : 'Reasoning'
      const fresh = make('p', { className: 'foot' }, ...remarks(turn))
      // A screen reader would read every unchanged reply again.
      if (!fresh.isEqualNode(foot)) foot.replaceChildren(...fresh.childNodes)
      tools.hidden = busy
      resume.hidden = !turn.text || turn.end === 'stop'
      write(turn.text)
      if (foot.hasChildNodes()) foot.dispatchEvent(new Event('grown', { bubbles: true }))
    }
    article.append(reasoning, text, make('div', { className: 'end' }, foot, tools))
    grow()
  }
  if (all.length > 1) tools.prepend(
    make('span', { className: 'versions' },
      Object.assign(button('‹', turnTo(index - 1), 'Previous version'), { disabled: index === 0 }),
      `${index + 1} of ${all.length}`,
      Object.assign(button('›', turnTo(index + 1), 'Next version'), { disabled: index === all.length - 1 })))
  const made = { article, grow, versions }
  views.set(turn, made)
  return made
}

const progressBar = ({ label, percent, note }) => make('span', { className: 'waiting-bar' },
  make('span', { role: 'status' }, label), make('span', {}, note),
  make('progress', { max: 100, ariaLabel: label, ...(percent === null ? {} : { value: percent }) }))

function remarks(turn) {
  const found = []
  const wait = waits.get(turn)
  if (wait?.label) return [progressBar(wait)]
  if (wait && typeof wait === 'string') found.push(make('span', { role: 'status' }, ...withCode(`Waiting: ${wait}`)))
  if (turn.remark) found.push(turn.remark)
  if (turn.error) found.push(make('strong', {}, ...withCode(turn.error)))
  if (isRefusal(turn)) found.push('the model has not seen this message')
  if (isWrittenElsewhere(turn)) found.push('being written in another tab')
  else if (!turn.end && !turn.error && !running.has(turn)) found.push('unfinished')
  if (turn.end === 'disconnected') found.push(make('strong', {}, CONNECTION_LOST))
  if (turn.end === 'left') found.push('stopped because the page was reloaded or closed')
  if (turn.end === 'stopped') found.push('stopped')
  if (turn.end === 'length') found.push('cut off at the length limit')
  if (turn.recovered) found.push(make('span', { className: 'recovered', title: 'The cluster changed during this response. Generation resumed where it had stopped.' }, '↷ interrupted and resumed'))
  if (turn.model && turn.end) found.push(turn.model.split('/').pop())
  if (turn.speed) found.push(`${turn.speed >= 10 ? turn.speed.toFixed(0) : turn.speed.toFixed(1)} tokens/s`)
  if (turn.tokens) found.push(count(turn.tokens, 'token'))
  if (turn.first) found.push(`first token after ${turn.first.toFixed(1)} s`)
  return found.flatMap((each, number) => number ? [' · ', each] : [each])
}

const editName = turn => `edit.${chat.id}.${turn.id}`

function edit(turn, draft = turn) {
  const target = find('.text', view(turn).article), name = editName(turn)
  if (!target) return // It is being edited already.
  const field = make('textarea', { value: draft.text, rows: 3, ariaLabel: 'Edit your message' })
  const close = () => {
    discard(name)
    form.replaceWith(target)
  }
  const form = make('form', { className: 'edit' }, field, make('button', { type: 'submit' }, 'Send'), button('Cancel', close))
  const own = new Tray(form)
  own.put(draft)
  const save = () => form.isConnected && remember(name, { text: field.value, images: own.images, files: own.files })
  for (const change of ['input', 'attached']) form.addEventListener(change, save)
  form.addEventListener('submit', async event => {
    event.preventDefault()
    if (!await own.finishReading() || !form.isConnected || refuses(own.images)) return
    close()
    const message = { text: field.value.trim(), ...own.take() }
    if (message.text || attachmentsOf(message).length) say(message, chat.turns.get(turn.parent), () => edit(turn, message))
  })
  form.addEventListener('keydown', event => event.key === 'Escape' && !event.isComposing && close())
  target.replaceWith(form)
  save()
  field.focus()
}

function sendNew(text) {
  const message = { text, ...tray.take() }
  say(message, path(chat).at(-1), () => putInInputBox(message))
}

const titleOf = message => (message.text || attachmentsOf(message)[0].name).replace(/\s+/g, ' ').slice(0, 80)

function say(message, parent, giveBack) {
  const [first] = path(chat), { title } = chat
  const isRenamed = first && !parent && title === titleOf(first)
  if (!first) chat.title = titleOf(message)
  if (isRenamed) update(chat, { title: titleOf(message) })
  const takeBack = () => {
    if (isRenamed && chat.title === titleOf(message)) update(chat, { title })
    list()
    giveBack()
  }
  const shownBefore = chat.last
  generate(add(chat, parent, { role: 'user', ...message }), { shownBefore, giveBack: takeBack })
}

// Generate a reply to `question`. It goes on if another conversation is opened.
//
// With `start`, it continues that reply as a new version, since another tab may still be writing the old one.
// If the node refuses, the conversation returns to `shownBefore`, and `giveBack` hands a new question back to the user.
async function generate(question, { start, shownBefore = chat.last, giveBack }) {
  const own = chat
  running.get(current())?.abort()
  refusal.replaceChildren()
  const history = turnsForModel(path(own, (start ?? question).id))
  const turn = add(own, question, { role: 'assistant', text: start?.text ?? '', reasoning: start?.reasoning ?? '', model: models.value, writingAt: Date.now() })
  const stop = new AbortController()
  running.set(turn, stop)
  autoScroll = true
  show()
  // Phones end a tab without any event, so the reply is also saved as it grows.
  const save = writingAt => chats.get(own.id) === own ? keep(own, Object.assign(turn, { writingAt })) : stop.abort()
  const saveIfDue = () => Date.now() - turn.writingAt >= SAVE_EVERY_MS && save(Date.now())
  const saveAsEnded = () => save(0)
  const saving = setInterval(() => save(Date.now()), SAVE_EVERY_MS)
  addEventListener('pagehide', saveAsEnded)
  // Browsers slow down the timers of a hidden tab, but not its stream.
  await stream(turn, history, requestOptions(), stop.signal, saveIfDue)
  clearInterval(saving)
  removeEventListener('pagehide', saveAsEnded)
  running.delete(turn)
  waits.delete(turn)
  const added = giveBack ? [turn, question] : [turn]
  const hasOtherReplies = added.some(({ id }) => children(own, id).some(child => child !== turn))
  const failure = turn.end === 'disconnected' ? CONNECTION_LOST : turn.error
  if (failure && !turn.first && own === chat && !document.hidden && !hasOtherReplies) {
    retract(own, added, shownBefore)
    show()
    refusal.replaceChildren(make('p', {}, make('b', {}, 'Not sent: '), ...withCode(failure)))
    return giveBack?.()
  }
  saveAsEnded()
  views.get(turn)?.grow()
  showBusy()
  showContext()
}

// Leave out what a model must not get: a reply without text, which it would imitate, and a refused message, which
// would be refused again. Many chat templates reject two user messages in a row, so those become one.
function turnsForModel(shown) {
  const kept = []
  shown.forEach((turn, index) => {
    if (turn.role === 'assistant' ? !turn.text.trim() : isRefusal(shown[index + 1])) return
    if (kept.at(-1)?.role !== turn.role) return kept.push(turn)
    const both = [kept.pop(), turn], joined = field => both.flatMap(each => each[field] || [])
    kept.push({ role: turn.role, text: joined('text').join('\n\n'), images: joined('images'), files: joined('files') })
  })
  return kept
}

// The open conversation's request, with no messages but the system prompt.
function requestOptions() {
  const { system, ...sampling } = chat.settings
  const chosen = Object.entries(sampling).filter(([, value]) => value !== '').map(([name, value]) => [name, Number(value)])
  return {
    messages: system?.trim() ? [{ role: 'system', content: system }] : [],
    prompt_cache_key: chat.id,
    ...(models.value ? { model: models.value } : {}),
    ...(chat.thinking && canThink() ? { enable_thinking: chat.thinking === 'on' } : {}),
    ...Object.fromEntries(chosen),
  }
}

// Write the model's reply into `turn`, with its statistics, and its `end` or `error`.
async function stream(turn, history, body, signal, onEvent) {
  const began = performance.now()
  let first = 0, last = 0
  // To a script, a request that the browser ends on a reload looks like a lost connection.
  let isLeaving = false
  const noteLeaving = () => isLeaving = true
  for (const name of LEAVING_EVENTS) addEventListener(name, noteLeaving)
  try {
    const { messages, remark } = await asMessages(history, new Blob([JSON.stringify(body)]).size + 256)
    body.messages.push(...messages)
    turn.remark = remark
    for await (const event of ask(body, signal)) {
      const choice = event.choices?.[0]
      if ('waiting' in event) waits.set(turn, event.waiting)
      if (event.recovered) turn.recovered = true
      if (event.usage) {
        turn.tokens = event.usage.completion_tokens
        // Reasoning is not sent again, so it takes no room from the next message.
        turn.used = event.usage.total_tokens - (event.usage.completion_tokens_details?.reasoning_tokens ?? 0)
        turn.context = served.get(turn.model)?.context
      }
      if (choice?.delta.content || choice?.delta.reasoning_content) {
        last = performance.now()
        first ||= last
        turn.text += choice.delta.content ?? ''
        turn.reasoning += choice.delta.reasoning_content ?? ''
      }
      if (choice?.finish_reason) turn.end = choice.finish_reason
      onEvent()
      views.get(turn)?.grow()
    }
  } catch (error) {
    if (signal.aborted) turn.end = 'stopped'
    else if (error instanceof ConnectionLost) turn.end = isLeaving ? 'left' : 'disconnected'
    // The node calls an image by its place in the request.
    else turn.error = error.message.replace(/messages\[(\d+)\]\.content\[(\d+)\]/, (field, message, part) =>
      history.at(message - body.messages.length)?.images?.[part]?.name ?? field)
    // The first line is worded for programs.
    if (error.cause === 'context_length_exceeded') turn.error = turn.error.replace(/.*/, line => explainTooLong(line, history))
  }
  for (const name of LEAVING_EVENTS) removeEventListener(name, noteLeaving)
  if (first) turn.first = (first - began) / 1000
  if (turn.tokens > 2 && last > first) turn.speed = (turn.tokens - 1) / (last - first) * 1000
}

function explainTooLong(line, history) {
  const [limit, needed] = line.match(/\d+/g).map(Number)
  const earlier = history.findLast(turn => turn.used)?.used ?? 0
  const fitsAlone = needed - earlier < limit
  return [
    `This needs at least ${needed.toLocaleString('en')} tokens, but the model’s maximum context length is ${limit.toLocaleString('en')}.`,
    'Shorten your message, or attach less.',
    ...fitsAlone ? ['Or start a new conversation.'] : [],
  ].join('\n')
}
