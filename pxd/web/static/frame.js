// What the page and the guides share: the menu of small screens, and all copy buttons.

import { copy, find } from './dom.js'

const menu = find('#menu')

export function openMenu(open) {
  document.body.classList.toggle('menu', open)
  menu.setAttribute('aria-expanded', open)
}

menu.addEventListener('click', () => openMenu(!document.body.classList.contains('menu')))
addEventListener('keydown', event => event.key === 'Escape' && openMenu(false))
find('main').addEventListener('click', () => openMenu(false))

document.addEventListener('click', async event => {
  const button = event.target.closest('[data-copy]')
  if (!button) return
  const text = find('code', button.closest('.code, .command')).textContent.trimEnd()
  // An interactive zsh would pass a guide's comments on as arguments.
  await copy(button.closest('#guide') ? text.replace(/ {2,}# .*/g, '') : text)
  button.textContent = 'Copied'
  setTimeout(() => { button.textContent = 'Copy' }, 1500)
})
