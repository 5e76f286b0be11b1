// Package httpwatch follows the HTTP/1 and cleartext HTTP/2 exchanges on a connection
// without taking part in them.
//
// It keeps no bodies, never blocks, and stops following a connection that it does not
// understand or that exceeds its limits. An optional [Recorder] receives the contents.
//
// A [Conn] gets every byte of a connection. A [Mirror] is the same reader for copies, which may
// begin in the middle and have gaps.
package httpwatch
