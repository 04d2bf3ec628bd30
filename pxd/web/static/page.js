// Starts the page: which view is shown.

import { watchActions } from './actions.js'
import { showAgents } from './agents.js'
import { openChats } from './chat.js'
import { watchCluster } from './cluster.js'
import { currentView, toast } from './dom.js'
import { openMenu } from './frame.js'
import { watchKeySettings } from './key_settings.js'
import { showKeys } from './keys.js'
import { apiKey, askForKey, isSignedIn, linkTaken, request, showRole, signOut } from './node.js'
import { watchModelSettings } from './model_settings.js'
import { showModels } from './models.js'

function showView() {
  const view = currentView()
  document.body.dataset.view = view
  for (const link of document.querySelectorAll('nav a'))
    link.toggleAttribute('aria-current', link.hash === `#${view}`)
  openMenu(false)
  showKeys()
  showModels()
  if (view === 'agents') showAgents()
}

async function showKeysRole() {
  const { role } = await (await request('/cluster/api-keys/role')).json()
  if (role === 'metrics') askForKey('This key has the role metrics, so it may only read the metrics, the health checks and its own usage.')
  document.body.classList.toggle('no-chat', role !== 'user')
}

await linkTaken
addEventListener('hashchange', showView)
showRole()
showView()
watchActions()
watchModelSettings()
watchKeySettings()
for (const button of document.querySelectorAll('[data-sign-out]')) button.onclick = () => signOut().catch(error => toast(error.message))
const checkKey = () => apiKey() && showKeysRole().catch(error => toast(error.message))
checkKey()
document.addEventListener('forbidden', checkKey) // Its role may have changed.
if (isSignedIn()) request('/cluster/bans').catch(() => {}) // Finds out whether the session has expired.
openChats()
watchCluster()
