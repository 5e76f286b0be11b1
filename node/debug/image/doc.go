// Package image imports image archives into containerd and Docker.
//
// It accepts the output of `docker save` (formats 1.1 and 1.2) and OCI image
// layouts, optionally compressed with gzip or zstd. Archives are streamed:
//
//   - Only indexes, manifests and configs are held in memory, and their size is
//     limited.
//   - An archive is rejected if it is too large, or if a blob is missing or does not
//     match its digest.
//   - Content is held by a lease until the load succeeds, so a failed or canceled
//     load leaves nothing behind.
//
// Images are tagged last, either all or none. Only images for the node's platform
// are kept.
package image
