// Requests a chat completion, and shows it as it streams.

import { make } from './dom.js'
import { typeset } from './formulas.js'
import { ConnectionLost, request } from './node.js'

// Yields the events of a stream. `{ recovered: true }` means that the cluster changed, and generation resumed.
// `{ waiting }` says why the request waits, and is empty once it no longer does; or it is `{ label, percent, note }`, for a bar.
export async function* ask(body, signal) {
  const response = await request('/v1/chat/completions',
    { ...body, stream: true, stream_options: { include_usage: true } }, signal)
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader()
  let rest = ''
  for (;;) {
    const { done, value } = await reader.read().catch(() => ({ done: true }))
    if (done) throw new ConnectionLost()
    const lines = (rest + value).split('\n')
    rest = lines.pop()
    for (const line of lines) {
      if (line === 'data: [DONE]') return
      if (line.startsWith(': recovered')) yield { recovered: true }
      if (line.startsWith(': waiting:')) yield { waiting: line.slice(10).trim() }
      if (line.startsWith(': progress:')) yield { waiting: JSON.parse(line.slice(11)) }
      if (!line.startsWith('data: ')) continue
      const event = JSON.parse(line.slice(6))
      if (event.error) throw new Error(event.error.message, { cause: event.error.code })
      yield event
    }
  }
}

// Returns a function that shows a text at `target`, updated while it grows. The server makes HTML
// of the Markdown. What it calls done is not sent again.
export function writer(target) {
  const done = make('div'), rest = make('div')
  target.replaceChildren(done, rest)
  let text = '', shown = '', begin = 0, rendering = false

  function retry() {
    shown = null
    if (!rendering) render()
  }

  async function render() {
    rendering = true
    while (shown !== text) {
      const started = performance.now()
      const now = text
      try {
        const html = await (await request('/page/markdown', { text: now.slice(begin) })).json()
        done.insertAdjacentHTML('beforeend', html.done)
        rest.innerHTML = html.rest
        rest.className = ''
        begin += html.length
        typeset(target)
      } catch (error) {
        // The dashboard's next update shows that the node is back.
        if (error instanceof ConnectionLost) document.addEventListener('cluster', retry, { once: true })
        rest.textContent = now.slice(begin)
        rest.className = 'plain'
      }
      shown = now
      target.dispatchEvent(new Event('grown', { bubbles: true }))
      // Rendering must not slow down the machine that computes it.
      if (shown !== text) await new Promise(go => setTimeout(go, Math.min(500, 80 + 4 * (performance.now() - started))))
    }
    rendering = false
  }

  return more => {
    text = more
    // The node's renderer may have to start first.
    if (shown === '') Object.assign(rest, { textContent: text, className: 'plain' })
    if (!rendering) render()
  }
}
