// Package image loads images from archives into the node's containerd.
//
// An archive is what `docker save`, `ctr image export` or a builder writes: a tar in
// the form of Docker (1.1, 1.2) or an OCI image layout, as it is or compressed with
// gzip or zstd. It is a stream, and comes from anybody who may load images, so
//
//   - nothing is kept in memory but the documents in it, which are small;
//   - it is refused when it, a file in it or a layer of an image would become larger
//     than Options.MaxBytes, when it is compressed far better than images are, when
//     names lead out of it, when it has more entries or documents than any image, and
//     when anything is not what its digest says: blobs, layers, configurations;
//   - everything it brings is held by a lease. When the archive is refused, or the
//     context ends, containerd is as it was before: no image, no blob, no lease.
//
// Images appear, or change, at the end, all of them or none. Only those for the
// machine's platform are kept.
//
//	loader := image.Loader{Address: containerd.DefaultAddress}
//	result, err := loader.Load(ctx, archive, image.Options{Unpack: true})
//
// A Loader may be used from any goroutine. Load makes one call of Options.Progress at a
// time, and returns only when it no longer reads from the archive, whose Read has to end
// with the context.
package image
