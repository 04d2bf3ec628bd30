// Keeps the dashboard up to date. The server renders it: see ../templates/overview.html.

import { load } from './actions.js'
import { find, make, patch, toast } from './dom.js'
import { apiKey, request } from './node.js'

const EVERY_MS = 2000
const SLOWER = 20 // At its real speed the animation would be too fast to see.
const LOST_AFTER_MS = 5000 // A node that hangs gives no error. The request goes on, as the node may only be slow.
const GIVE_UP_AFTER_MS = 15000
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
    const overdue = setTimeout(showLost, LOST_AFTER_MS)
    try {
      const response = await request('/page/cluster', null, AbortSignal.timeout(GIVE_UP_AFTER_MS))
      const fresh = new DOMParser().parseFromString(await response.text(), 'text/html')
      localise(fresh)
      for (const id of ['#badge', '#cluster', '#models']) patch(find(id), find(id, fresh))
      document.body.classList.remove('lost')
      settle()
      checkInvitation().catch(error => toast(error.message))
    } catch (error) {
      console.warn('the dashboard cannot be updated', error)
      if (error.cause === 'forbidden' && apiKey()) document.dispatchEvent(new Event('forbidden'))
      else showLost()
    }
    clearTimeout(overdue)
  }
}

// The style sheet hides all that the node said last, since it may no longer be true.
function showLost() {
  document.body.classList.add('lost')
  for (const headline of document.querySelectorAll('#badge strong, #cluster h1')) headline.lastChild.textContent = LOST
}

// An invitation's code works once, for some minutes, and only until the node makes another or restarts.
async function checkInvitation() {
  const shown = find('[data-invitation]')
  if (!shown) return
  const latest = await request('/cluster/invited').then(response => response.json(), error => {
    if (error.cause !== 'not_found') throw error
  })
  const state = latest?.code === shown.dataset.invitation ? latest.state : 'void'
  if (state === 'open') return
  const another = make('button', { type: 'button', onclick: () => load('/page/invite', find('#findings')).catch(error => toast(error.message)) }, 'New invitation')
  shown.replaceWith(make('p', { className: 'actions' }, state === 'used' ? 'The invitation has been used.' : 'The invitation is no longer valid.', another))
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
