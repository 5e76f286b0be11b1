// Package editor tests editors/vscode in code-server, which Playwright drives as a user would.
//
// Node's debugger is the editor's own. The Go and Python extensions cannot be installed without
// a gallery, so testdata/debuggers starts the real Delve and debugpy in their place.
package editor
