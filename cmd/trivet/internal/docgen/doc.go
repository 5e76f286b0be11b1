// Docgen generates documentation from the command tree, the configuration schemas and the
// chart's values. It runs in the repository root. The references need Linux, where all commands exist.
//
//	docgen reference DIR           writes the Markdown references
//	docgen man DIR VERSION DATE    writes the man pages
//	docgen completions DIR         writes the shell completions
package main
