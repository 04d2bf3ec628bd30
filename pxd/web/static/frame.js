// What the page and the guides share: the menu of small screens, double clicks, and all copy buttons.

import { copy, find } from './dom.js'

const menu = find('#menu')

export function openMenu(open) {
  document.body.classList.toggle('menu', open)
  menu.setAttribute('aria-expanded', open)
}

menu.addEventListener('click', () => openMenu(!document.body.classList.contains('menu')))
addEventListener('keydown', event => event.key === 'Escape' && openMenu(false))
find('main').addEventListener('click', () => openMenu(false))

// After a click, a button may mean something else: Send has become Stop, and Delete is for the next conversation.
// So a double click counts once, except on the arrows that step through versions.
addEventListener('click', event => {
  if (event.detail < 2 || !event.target.closest('button') || event.target.closest('.versions')) return
  event.preventDefault()
  event.stopPropagation()
}, { capture: true })

document.addEventListener('click', async event => {
  const button = event.target.closest('[data-copy]')
  if (!button) return
  const text = find('code', button.closest('.code, .command')).textContent.trimEnd()
  // An interactive zsh would pass a guide's comments on as arguments.
  await copy(button.closest('#guide') ? text.replace(/ {2,}# .*/g, '') : text, button)
})
