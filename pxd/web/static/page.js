// Starts the page: which view is shown.

import { watchActions } from './actions.js'
import { showAgents } from './agents.js'
import { openChats } from './chat.js'
import { watchCluster } from './cluster.js'
import { currentView, find, toast } from './dom.js'
import { openMenu } from './frame.js'
import { showKeys } from './keys.js'
import { isSignedIn, linkTaken, request, showRole, signOut } from './node.js'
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

await linkTaken
addEventListener('hashchange', showView)
showRole()
showView()
watchActions()
watchModelSettings()
find('#sign-out').addEventListener('click', () => signOut().catch(error => toast(error.message)))
if (isSignedIn()) request('/cluster/bans').catch(() => {}) // Finds out whether the session has expired.
openChats()
watchCluster()
