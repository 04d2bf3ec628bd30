// Typesets the formulas of a completion with KaTeX, which is loaded with the first of them.
// One that KaTeX cannot typeset stays as it was written.

import { make } from './dom.js'

const WRITTEN = 'code[data-latex]'
const MAX_CHARACTERS = 4000
// KaTeX counts the expansions of macros, but not their size.
const DEFINES_MACRO = /\\(?:[gex]?def|let|futurelet|(?:re)?newcommand|providecommand)(?![a-zA-Z])|\\[a-zA-Z]*@/
const OPTIONS = {
  maxExpand: 1000,
  maxSize: 10,
  // Without this, KaTeX would drop the text of a link or an image, and show only the command.
  trust({ command }) { throw new Error(`${command} is not allowed`) },
  // Models write Unicode and line breaks where LaTeX takes none, and KaTeX shows those as they are meant.
  strict: code => code === 'mathVsTextAccents' ? 'error' : 'ignore',
}

let loading

function load() {
  const sheet = make('link', { rel: 'stylesheet', href: new URL('katex/katex.min.css', import.meta.url) })
  const script = make('script', { src: new URL('katex/katex.min.js', import.meta.url) })
  return Promise.all([sheet, script].map(element => new Promise((onload, onerror) =>
    document.head.prepend(Object.assign(element, { onload, onerror })))))
}

// Returns null if the formula is too long, defines macros, or is not LaTeX that KaTeX knows.
function toHtml(written, displayMode) {
  if (written.length > MAX_CHARACTERS || DEFINES_MACRO.test(written)) return null
  // Models mean a percentage, but LaTeX would drop the rest of the line as a comment.
  const latex = written.replace(/\\.|%/gs, sign => sign === '%' ? '\\%' : sign)
  // They also write rows with `&`, but without an environment around them.
  for (const attempt of [latex, `\\begin{aligned}${latex}\\end{aligned}`]) {
    try {
      return katex.renderToString(attempt, { ...OPTIONS, displayMode })
    } catch (error) {
      console.debug('a formula cannot be typeset:', error.message)
    }
  }
  return null
}

// Typeset the new formulas in `target`.
export async function typeset(target) {
  if (!target.querySelector(WRITTEN)) return
  try {
    await (loading ??= load())
  } catch {
    loading = null // The node is away. The next completion tries again.
    return
  }
  for (const code of target.querySelectorAll(WRITTEN)) {
    const html = toHtml(code.dataset.latex, code.classList.contains('block'))
    delete code.dataset.latex
    if (!html) continue
    // The page's policy forbids styles in HTML, but a script may set them. KaTeX escapes the quotes of a formula's text.
    const formula = make('span', { className: code.className, innerHTML: html.replaceAll(' style="', ' data-style="') })
    for (const element of formula.querySelectorAll('[data-style]')) element.style.cssText = element.dataset.style
    formula.dataset.source = code.textContent
    code.replaceWith(formula)
  }
  target.dispatchEvent(new Event('grown', { bubbles: true }))
}

// A selection is copied with the source of each formula that it touches.
document.addEventListener('copy', event => {
  const selection = getSelection()
  const selected = [...document.querySelectorAll('.formula[data-source]')].filter(formula => selection.containsNode(formula, true))
  if (selection.isCollapsed || !selected.length) return
  const range = selection.getRangeAt(0)
  if (selected[0].contains(range.startContainer)) range.setStartBefore(selected[0])
  if (selected.at(-1).contains(range.endContainer)) range.setEndAfter(selected.at(-1))
  const shown = selected.map(formula => formula.firstChild)
  for (const formula of selected) formula.replaceChildren(make('span', { className: 'plain' }, formula.dataset.source))
  event.clipboardData.setData('text/plain', selection.toString())
  selected.forEach((formula, index) => formula.replaceChildren(shown[index]))
  event.preventDefault()
})
