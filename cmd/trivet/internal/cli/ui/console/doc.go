// Package console is the web server behind "trivet ui". It provides login, the layout and
// live updates. Its subpackages provide the pages, each as a [Section].
//
// A page is a function of its URL, rendered with html/template. The browser requests the
// URL again every [Page.Refresh] and merges the result into the document, which keeps
// focus, selection, scroll positions, edited fields and open details elements. Elements
// that can move, such as table rows, need a stable id.
//
// A page decides nothing that the CLI also decides, but calls the same function. It passes each
// reason why its facts may be stale to [Request.NoteStale], and names what it has chosen or
// computed with [Request.Pin], so that the user acts on what was on the screen.
//
// # Templates
//
// Dot is the [Request], whose Data field holds the result of [Page.Load]. The shared
// functions are in funcs.go, the shared templates in templates/components.html and the
// styles in static/components.css. The content security policy forbids inline styles and
// scripts, so scripts set positions and sizes. The "chart" template draws a [Chart].
//
// # Behavior
//
// Links and GET forms navigate without reloading. POST forms run an [Action]. Ctrl+Enter
// submits a form. These attributes add behavior:
//
//	data-auto      on a GET form: submit whenever a field changes
//	data-confirm   on a POST form or its button: ask this question first
//	data-copy      on a button: copy the value, or the text of the element "#id"
//	data-copy-url  on a button: copy the response from this URL
//	data-key       on a link or button: the key that activates it
//	data-row       on a link: j and k move to it, and a click on its table row follows it
//	data-follow    on a data-row link: j and k also follow it
//	data-static    on an element with an id: refreshes leave it alone
//	download       on a link to a [Download]
//
// The document receives a "console:render" event after every change.
package console
