// The chat: conversations, prompts and replies.

import { Tray, thumbnail, watchFiles, withImages } from './attachments.js'
import { ask, writer } from './completion.js'
import { copy, find, make, toast } from './dom.js'
import { usable } from './usable_models.js'
import { add, asMarkdown, begin, chats, choose, forget, keep, latest, path, versions } from './store.js'

const prompt = find('#prompt'), send = find('#send'), scroll = find('#scroll'), turns = find('#turns')
const settings = find('#settings'), models = find('#model')
const tray = new Tray(find('#ask'))
const IDEAS = ['Explain recursion with an example in Python', 'Plan a weekend in Lisbon', 'Write a friendly reminder of an unpaid bill']
const OTHERS = '#models' // Leads to the view of this name.
const running = new Map() // Turns that are being generated, and how to stop each.
const waits = new Map() // Why such a turn makes no progress now.
const views = new WeakMap() // What shows each turn, so that nothing is drawn twice.

let chat = begin()
let autoScroll = true // Whether the end of the reply stays in view.
let withVision = [], textOnly = [] // The models on offer that see images, and the others.

export function openChats() {
  open(latest()[0] ?? begin())
  find('#ask').addEventListener('submit', async event => {
    event.preventDefault()
    const busy = current()
    if (busy) return running.get(busy).abort()
    await tray.ready
    const text = prompt.value.trim()
    if (!(text || tray.images.length) || refuses(tray.images)) return
    prompt.value = ''
    say(text, chat.last, tray.take())
  })
  watchFiles(tray)
  find('#ask').addEventListener('attached', warnOfImages)
  prompt.addEventListener('keydown', event => {
    if (event.key !== 'Enter' || event.shiftKey || event.isComposing || current()) return
    event.preventDefault()
    find('#ask').requestSubmit()
  })
  addEventListener('keydown', event => event.key === 'Escape' && running.get(current())?.abort())
  for (const button of document.querySelectorAll('[data-new]')) button.addEventListener('click', () => {
    location.hash = '#chat'
    open(begin(chat))
    prompt.focus()
  })
  find('#tune').addEventListener('click', event => {
    settings.hidden = !settings.hidden
    event.target.setAttribute('aria-expanded', !settings.hidden)
    if (!settings.hidden) settings.elements[0].focus()
  })
  settings.addEventListener('submit', event => event.preventDefault())
  settings.addEventListener('input', event => {
    chat.settings[event.target.name] = event.target.value
    if (chat.turns.length) keep(chat)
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
    const gone = chat
    running.get(current())?.abort()
    forget(gone)
    open(latest()[0] ?? begin(gone))
    toast('Conversation deleted.', make('button', { type: 'button', onclick: () => { keep(gone); open(gone); toast('Restored.') } }, 'Undo'))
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
  offerModels()
}

const current = () => path(chat).map(number => chat.turns[number]).find(turn => running.has(turn))

function open(next) {
  chat = next
  for (const field of settings.elements) field.value = chat.settings[field.name] ?? ''
  autoScroll = true
  offerModels()
  show()
}

function useModel(name) {
  chat.model = name
  if (chat.turns.length) keep(chat)
  offerModels()
}

function offerModels() {
  const { served, vision } = find('#badge').dataset
  const states = new Map(JSON.parse(served))
  const offered = usable([...states.keys()], offerModels)
  withVision = JSON.parse(vision).filter(name => offered.includes(name))
  textOnly = offered.filter(name => !withVision.includes(name))
  // The order changes as models are loaded. A conversation must not move to another one by that.
  const spoke = chat.turns.findLast(turn => offered.includes(turn.model))?.model
  const chosen = chat.model || spoke || offered[0]
  const names = [...new Set([...offered, chosen].filter(Boolean))]
  const state = name => offered.includes(name) ? states.get(name) : 'not available'
  const facts = name => [withVision.includes(name) && 'vision', state(name) !== 'loaded' && state(name)].filter(Boolean).join(', ')
  const labels = names.map(name => facts(name) ? `${name} (${facts(name)})` : name)
  if (labels.join('\n') !== [...models.options].slice(0, -1).map(option => option.text).join('\n'))
    models.replaceChildren(...names.map((name, index) => make('option', { value: name }, labels[index])),
      make('option', { value: OTHERS }, 'Other models …'))
  if (models.value !== chosen) models.value = chosen
  find('[data-choose=camera]').hidden = textOnly.includes(chosen)
  greet()
  warnOfImages()
}

const cannotSee = () => `${models.value} cannot see images.`

// Say so before a message is sent, and offer a model that can see.
function warnOfImages() {
  const notice = find('#no-vision'), [other] = withVision
  const inHistory = path(chat).some(number => chat.turns[number].images)
  const applies = textOnly.includes(models.value) && (tray.images.length || inHistory)
  const remedy = other
    ? make('button', { type: 'button', onclick: () => { useModel(other); prompt.focus() } }, `Use ${other}`)
    : make('a', { href: OTHERS }, 'Pull a vision model')
  const fresh = make('p', {}, ...(applies ? [cannotSee(), ' ', remedy] : []))
  if (fresh.textContent !== notice.textContent) notice.replaceChildren(...fresh.childNodes)
}

function refuses(images) {
  if (!images.length || !textOnly.includes(models.value)) return false
  toast(`Not sent: ${cannotSee()} Remove them, or choose ${withVision[0] ?? 'a vision model'}.`)
  return true
}

function greet() {
  find('[data-model]').textContent = models.value.split('/').pop() || 'your machines'
  const on = document.querySelector(`[data-key="model ${CSS.escape(models.value)}"]`)?.dataset.summary
  find('#where').textContent = on ? `${on}. What you write stays on these machines.` : ''
  find('#none').hidden = Boolean(models.value)
  const ideas = { demo: ['What is 17 + 25?', 'What is 90 - 34?'], '': [] }[models.value] ?? IDEAS
  if (find('#ideas').childElementCount !== ideas.length)
    find('#ideas').replaceChildren(...ideas.map(idea =>
      make('button', { type: 'button', onclick: () => refuses(tray.images) || say(idea, chat.last, tray.take()) }, idea)))
}

function show() {
  const articles = path(chat).map(number => view(number).article)
  articles.forEach((article, index) => {
    const before = turns.children[index]
    if (before !== article) before ? before.replaceWith(article) : turns.append(article)
  })
  while (turns.children.length > articles.length) turns.lastChild.remove()
  find('#hello').hidden = chat.last >= 0
  find('#save').hidden = find('#delete').hidden = chat.last < 0
  list()
  showBusy()
  warnOfImages()
  if (autoScroll) scroll.scrollTop = scroll.scrollHeight
}

function showBusy() {
  const busy = Boolean(current())
  send.textContent = busy ? 'Stop' : 'Send'
  send.classList.toggle('stop', busy)
}

function list() {
  find('#chats').replaceChildren(...latest().map(each => {
    const entry = make('button', { type: 'button', title: each.title, onclick: () => { location.hash = '#chat'; open(each) } }, each.title)
    if (each === chat) entry.setAttribute('aria-current', 'true')
    return make('li', {}, entry)
  }))
}

const button = (words, onclick, label = words) => make('button', { type: 'button', onclick, title: label, ariaLabel: label }, words)

// One turn of the conversation, with what can be done with it.
function view(number) {
  const turn = chat.turns[number]
  const all = versions(chat, number), index = all.indexOf(number)
  const known = views.get(turn)
  if (known?.versions === all.length) return known
  const text = make('div', { className: 'text' })
  let grow = () => {}
  const turnTo = other => () => { choose(chat, all[other]); keep(chat); show() }
  const tools = make('div', { className: 'tools' },
    button('Copy', async event => { await copy(turn.text); event.target.textContent = 'Copied' }))
  const article = make('article', { className: turn.role }, make('h2', { className: 'sr-only' }, turn.role === 'user' ? 'You' : 'Assistant'))
  if (turn.role === 'user') {
    if (turn.images) text.append(make('ul', { className: 'images', ariaLabel: 'Images' }, ...turn.images.map(thumbnail)))
    text.append(turn.text)
    tools.append(button('Edit', () => edit(number, text)))
    article.append(text, tools)
  } else {
    const reasoningText = make('div', { className: 'plain' })
    const summary = make('summary')
    const reasoning = make('details', { className: 'reasoning' }, summary, reasoningText)
    const foot = make('p', { className: 'foot' })
    const write = writer(text)
    tools.append(button('Regenerate', () => refuses(chat.turns[turn.parent].images ?? []) || generate(turn.parent)))
    grow = () => {
      const busy = running.has(turn)
      article.ariaBusy = busy
      reasoning.hidden = !turn.reasoning
      reasoningText.textContent = turn.reasoning
      summary.textContent = busy && !turn.text ? 'Thinking …' : 'Reasoning'
      foot.replaceChildren(...remarks(turn))
      tools.hidden = busy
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
  const made = { article, grow, versions: all.length }
  views.set(turn, made)
  return made
}

const progressBar = ({ label, percent, note }) => make('span', { className: 'waiting-bar' },
  make('span', { role: 'status' }, label), make('span', {}, note),
  make('progress', { max: 100, ariaLabel: label, ...(percent === null ? {} : { value: percent }) }))

// The node's messages put commands between backticks.
const withCode = text => text.split('`').map((part, number) => number % 2 ? make('code', {}, part) : part)

function remarks(turn) {
  const found = []
  const wait = waits.get(turn)
  if (wait?.label) return [progressBar(wait)]
  if (wait && typeof wait === 'string') found.push(make('span', { role: 'status' }, ...withCode(`Waiting: ${wait}`)))
  if (turn.remark) found.push(turn.remark)
  if (turn.error) found.push(make('strong', {}, ...withCode(turn.error)))
  if (turn.end === 'stopped') found.push('stopped')
  if (turn.end === 'length') found.push('cut off at the length limit')
  if (turn.recovered) found.push(make('span', { className: 'recovered', title: 'The cluster changed during this response. Generation resumed where it had stopped.' }, '↷ interrupted and resumed'))
  if (turn.model && turn.end) found.push(turn.model.split('/').pop())
  if (turn.speed) found.push(`${turn.speed >= 10 ? turn.speed.toFixed(0) : turn.speed.toFixed(1)} tokens/s`)
  if (turn.tokens) found.push(`${turn.tokens} token${turn.tokens === 1 ? '' : 's'}`)
  if (turn.first) found.push(`first token after ${turn.first.toFixed(1)} s`)
  return found.flatMap((each, number) => number ? [' · ', each] : [each])
}

function edit(number, target) {
  const field = make('textarea', { value: chat.turns[number].text, rows: 3, ariaLabel: 'Edit your message' })
  const form = make('form', { className: 'edit' }, field,
    make('button', { type: 'submit' }, 'Send'), button('Cancel', () => form.replaceWith(target)))
  const own = new Tray(form, chat.turns[number].images)
  form.addEventListener('submit', async event => {
    event.preventDefault()
    await own.ready
    if (!form.isConnected || refuses(own.images)) return
    form.replaceWith(target)
    if (field.value.trim() || own.images.length) say(field.value.trim(), chat.turns[number].parent, own.images)
  })
  field.addEventListener('keydown', event => event.key === 'Escape' && form.replaceWith(target))
  target.replaceWith(form)
  field.focus()
}

function say(text, parent, images) {
  chat.title ||= (text || images[0].name).replace(/\s+/g, ' ').slice(0, 80)
  generate(add(chat, parent, { role: 'user', text, ...(images.length ? { images } : {}) }))
}

// Generate a reply to the turn `parent`. It continues if another conversation is opened.
async function generate(parent) {
  const own = chat
  running.get(current())?.abort()
  const history = path(own, parent).map(number => own.turns[number])
  const { system, ...sampling } = own.settings
  const chosen = Object.entries(sampling).filter(([, value]) => value !== '').map(([name, value]) => [name, Number(value)])
  const body = {
    messages: system?.trim() ? [{ role: 'system', content: system }] : [],
    prompt_cache_key: own.id,
    ...(models.value ? { model: models.value } : {}),
    ...Object.fromEntries(chosen),
  }
  const turn = own.turns[add(own, parent, { role: 'assistant', text: '', reasoning: '', model: models.value })]
  const stop = new AbortController()
  running.set(turn, stop)
  autoScroll = true
  keep(own)
  show()
  const leave = () => keep(own) // Save the partial reply if the page is closed.
  addEventListener('pagehide', leave)
  const began = performance.now()
  let first = 0, last = 0
  try {
    const { messages, remark } = await withImages(history, new Blob([JSON.stringify(body)]).size + 256)
    body.messages.push(...messages)
    turn.remark = remark
    for await (const event of ask(body, stop.signal)) {
      const choice = event.choices?.[0]
      if ('waiting' in event) waits.set(turn, event.waiting)
      if (event.recovered) turn.recovered = true
      if (event.usage) turn.tokens = event.usage.completion_tokens
      if (choice?.delta.content || choice?.delta.reasoning_content) {
        last = performance.now()
        first ||= last
        turn.text += choice.delta.content ?? ''
        turn.reasoning += choice.delta.reasoning_content ?? ''
      }
      if (choice?.finish_reason) turn.end = choice.finish_reason
      views.get(turn)?.grow()
    }
  } catch (error) {
    if (stop.signal.aborted) turn.end = 'stopped'
    // The node calls an image by its place in the request.
    else turn.error = error.message.replace(/messages\[(\d+)\]\.content\[(\d+)\]/, (field, message, part) =>
      history.at(message - body.messages.length)?.images?.[part]?.name ?? field)
  }
  if (first) turn.first = (first - began) / 1000
  if (turn.tokens > 2 && last > first) turn.speed = (turn.tokens - 1) / (last - first) * 1000
  removeEventListener('pagehide', leave)
  running.delete(turn)
  waits.delete(turn)
  views.get(turn)?.grow()
  if (chats.has(own.id)) keep(own)
  showBusy()
}
