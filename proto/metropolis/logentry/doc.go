// Package logentry contains the generated Metropolis log entry and filter messages.
// Names, numbers and types are defined upstream and must not change.
package logentry
