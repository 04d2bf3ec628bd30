// Shows the recipes for coding agents, with the address at which this browser reaches the node.

import { find, toast } from './dom.js'
import { BASE, request } from './node.js'

export async function showAgents() {
  const picker = find('#agent-model'), focused = picker === document.activeElement
  try {
    find('#recipes').innerHTML = await (await request('/page/agents', { url: BASE, model: picker?.value })).text()
  } catch (error) {
    toast(error.message)
  }
  if (focused) find('#agent-model')?.focus()
}

find('#recipes').addEventListener('change', showAgents)
