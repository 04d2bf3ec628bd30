// Keeps the dashboard up to date. The server renders it: see ../templates/overview.html.

import { find, patch } from './dom.js'
import { request } from './node.js'

const EVERY_MS = 2000
const SLOWER = 20 // At its real speed the animation would be too fast to see.
const LOST = 'pxd is not responding'
const TIME = new Intl.DateTimeFormat([], { month: 'short', day: 'numeric', hour: '2-digit', minute: '2-digit', second: '2-digit' })
const MINUTE = new Intl.DateTimeFormat([], { month: 'short', day: 'numeric', hour: '2-digit', minute: '2-digit' })

export async function watchCluster() {
  localise(document)
  settle()
  for (;;) {
    await new Promise(resolve => setTimeout(resolve, EVERY_MS))
    if (document.hidden) await new Promise(resolve =>
      document.addEventListener('visibilitychange', resolve, { once: true }))
    try {
      const response = await request('/page/cluster', null, AbortSignal.timeout(15000))
      const fresh = new DOMParser().parseFromString(await response.text(), 'text/html')
      localise(fresh)
      for (const id of ['#badge', '#cluster', '#models']) patch(find(id), find(id, fresh))
      document.body.classList.remove('lost')
      settle()
    } catch (error) {
      document.body.classList.add('lost')
      for (const headline of document.querySelectorAll('#badge strong, #cluster h1')) headline.lastChild.textContent = LOST
    }
  }
}

// Set the styles that the Content-Security-Policy forbids inline.
function settle() {
  for (const part of document.querySelectorAll('[data-size]')) part.style.flexGrow = part.dataset.size
  for (const row of document.querySelectorAll('[data-ms]')) row.style.setProperty('--pace', `${Math.max(500, SLOWER * row.dataset.ms)}ms`)
  document.dispatchEvent(new Event('cluster'))
}

// The node may be in another time zone than its reader.
function localise(root) {
  for (const time of root.querySelectorAll('#events time')) time.textContent = TIME.format(new Date(time.dateTime))
  for (const time of root.querySelectorAll('.roles time')) time.textContent = MINUTE.format(new Date(time.dateTime))
}
