// Package modpolicy decides whether a module needs privileges and whether it fits a
// node's limits. It only inspects objects, so the CLI applies the same rules on any
// platform.
//
// An unprivileged module may observe the system and write to its own maps. The rules
// are allow-lists: a feature of a newer kernel needs privileges until it is listed.
// They stop accidents; the authors of modules are trusted.
package modpolicy
