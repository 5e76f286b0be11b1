// Package archive reads and writes snapshot backups. An archive is a tar of these
// files, in this order:
//
//	meta.json   origin and content (see Meta)
//	state.bin   the state machine's snapshot, with secrets encrypted
//	SHA256SUMS  checksums of both, in sha256sum format
//	bundles/HEX each registered module bundle, named by its SHA-256; empty if lost
//
// The tar may be compressed with gzip. [Open] verifies every byte of it,
// including the tar framing, and decodes the state, so
// an archive that opens can be restored.
package archive
