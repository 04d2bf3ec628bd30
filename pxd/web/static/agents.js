// Shows the recipes for coding agents, with the address at which this browser reaches the node.

import { load } from './actions.js'
import { currentView, find, toast } from './dom.js'
import { BASE } from './node.js'

let shownFor // The models, with their states and contexts, at the latest request.

export function showAgents() {
  shownFor = find('#badge').dataset.served
  load('/page/agents', find('#recipes'), { url: BASE, model: find('#agent-model')?.value }).catch(error => {
    shownFor = null
    toast(error.message)
  })
}

find('#recipes').addEventListener('change', showAgents)
document.addEventListener('cluster', () => {
  if (currentView() === 'agents' && shownFor !== find('#badge').dataset.served) showAgents()
})
