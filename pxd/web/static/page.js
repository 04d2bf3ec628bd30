// Starts the page: which view is shown.

import { showKeys, watchActions } from './actions.js'
import { showAgents } from './agents.js'
import { openChats } from './chat.js'
import { watchCluster } from './cluster.js'
import { openMenu } from './frame.js'
import { isSignedIn, linkTaken, request, showRole } from './node.js'
import { watchModelSettings } from './model_settings.js'
import { showModels } from './models.js'

function showView() {
  const asked = location.hash.slice(1)
  const view = ['cluster', 'models', 'agents', 'keys'].includes(asked) ? asked : 'chat'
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
if (isSignedIn()) request('/cluster/bans').catch(() => {}) // Finds out whether the session has expired.
openChats()
watchCluster()
