// Keeps the owner's list of API keys up to date while it is shown.

import { load } from './actions.js'
import { currentView, find, toast } from './dom.js'
import { isSignedIn } from './node.js'

let latest = Promise.resolve()
let isQueued = false

async function refresh() {
  isQueued = false
  if (!isSignedIn() || currentView() !== 'keys') return
  const created = find('#new-key [data-name]')
  await load('/page/keys', find('#key-list'))
  // The node may be in another time zone than its reader. Swedish dates are written as in ISO 8601.
  for (const time of document.querySelectorAll('#key-list time')) time.textContent = new Date(time.dateTime).toLocaleDateString('sv')
  // It has been revoked, or has expired.
  if (created && !find(`#key-list [data-key="${CSS.escape(created.dataset.name)}"]`)) created.remove()
}

// One at a time, so that an older list cannot replace a newer one. Only one waits, as a silent machine makes each slow.
export function showKeys() {
  if (isQueued) return
  isQueued = true
  latest = latest.then(refresh).catch(error => toast(error.message))
}

for (const name of ['posted', 'cluster']) document.addEventListener(name, showKeys)
