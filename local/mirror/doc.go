// Package mirror keeps local copies of volumes that it reads over SFTP. The first copy of
// a small volume can come from a [Snapshot] instead.
//
// A copy holds only regular files and directories, all access
// goes through an [os.Root], and each transfer is bounded.
//
// A journal records every file before it appears. Only files that still match their
// record are replaced or removed, which protects the user's files and edits and lets the
// next process clean up after a crash.
package mirror
