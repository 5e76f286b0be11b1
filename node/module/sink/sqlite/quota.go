package sqlite

import (
	"crypto/rand"

	"github.com/ncruces/go-sqlite3"
	"github.com/ncruces/go-sqlite3/vfs"
)

// A quotaVFS limits the total size of one connection's temporary files, to which
// SQLite spills sorts and intermediate tables. SQLite has no such limit itself.
type quotaVFS struct {
	vfs.VFSFilename
	free int64
}

// registerQuotaVFS registers a quotaVFS of limit bytes under a unique name.
func registerQuotaVFS(limit int64) (name string, unregister func()) {
	name = "quota-" + rand.Text()
	vfs.Register(name, &quotaVFS{VFSFilename: vfs.Find("os").(vfs.VFSFilename), free: limit})
	return name, func() { vfs.Unregister(name) }
}

func (q *quotaVFS) OpenFilename(name *vfs.Filename, flags vfs.OpenFlag) (vfs.File, vfs.OpenFlag, error) {
	file, outFlags, err := q.VFSFilename.OpenFilename(name, flags)
	if err == nil && flags&vfs.OPEN_DELETEONCLOSE != 0 {
		file = &tempFile{File: file, quota: q}
	}
	return file, outFlags, err
}

// A tempFile charges its largest size to a quota until it is closed.
type tempFile struct {
	vfs.File
	quota *quotaVFS
	size  int64
}

func (f *tempFile) WriteAt(p []byte, offset int64) (int, error) {
	growth := max(0, offset+int64(len(p))-f.size)
	if growth > f.quota.free {
		return 0, sqlite3.FULL
	}
	f.quota.free -= growth
	f.size += growth
	return f.File.WriteAt(p, offset)
}

func (f *tempFile) Close() error {
	f.quota.free += f.size
	return f.File.Close()
}
