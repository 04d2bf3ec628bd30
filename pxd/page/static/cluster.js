// Keeps the dashboard up to date. The server renders it: see ../templates/overview.html.

import { find, make, patch } from './dom.js'
import { request } from './node.js'

const EVERY_MS = 2000
const MAX_EVENTS = 50
const SLOWER = 20 // At its real speed the animation would be too fast to see.
const LOST = 'This node does not answer'
const summaries = new Map()

export async function watchCluster() {
  settle(true)
  for (;;) {
    await new Promise(resolve => setTimeout(resolve, EVERY_MS))
    if (document.hidden) await new Promise(resolve =>
      document.addEventListener('visibilitychange', resolve, { once: true }))
    try {
      const response = await request('/page/cluster', null, AbortSignal.timeout(15000))
      const fresh = new DOMParser().parseFromString(await response.text(), 'text/html')
      for (const id of ['#badge', '#cluster', '#models']) patch(find(id), find(id, fresh))
      document.body.classList.remove('lost')
      settle()
    } catch (error) {
      document.body.classList.add('lost')
      for (const headline of document.querySelectorAll('#badge strong, #cluster h1')) headline.lastChild.data = LOST
      report('connection', LOST)
    }
  }
}

// Set the styles that the Content-Security-Policy forbids inline, and log what has changed.
function settle(first = false) {
  for (const part of document.querySelectorAll('[data-size]')) part.style.flexGrow = part.dataset.size
  for (const row of document.querySelectorAll('[data-ms]')) row.style.setProperty('--pace', `${Math.max(500, SLOWER * row.dataset.ms)}ms`)
  if (summaries.get('connection')) report('connection', '')
  for (const { dataset } of document.querySelectorAll('[data-summary]'))
    first ? summaries.set(dataset.key, dataset.summary) : report(dataset.key, dataset.summary)
  if (first) note('You opened this page')
  document.dispatchEvent(new Event('cluster'))
}

function report(key, summary) {
  if (summaries.get(key) === summary) return
  summaries.set(key, summary)
  note(summary || 'This node answers again')
}

function note(words) {
  const time = new Date().toLocaleTimeString([], { hour: '2-digit', minute: '2-digit', second: '2-digit' })
  const events = find('#events')
  events.prepend(make('p', {}, make('time', {}, time), ' ', words))
  if (events.children.length > MAX_EVENTS) events.lastChild.remove()
}
