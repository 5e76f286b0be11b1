// Package cli provides the global flags, connections, argument checks and output
// helpers that all commands share. Each subpackage implements a group of related commands.
//
// Commands follow these conventions:
//
//   - Results go to standard output; progress, warnings and errors go to standard
//     error.
//   - Exit codes come from [render.ExitCode]. A partial result is printed, but the
//     command still fails; see [render.PartialFailuref].
//   - Flags take precedence over TRIVET_* environment variables, which take
//     precedence over the context file.
//   - The first interrupt triggers cleanup. A second one kills the process.
//
// These packages build for Linux, macOS and Windows, and must not depend on the
// cluster, node or fsm packages.
package cli
