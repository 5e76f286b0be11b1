//go:build linux

package chaos

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"trivet/dev/launch"
	"trivet/test/chaos/disk"
	"trivet/test/kit/memlimit"
)

// A container is a process with a memory limit, a volume and a /run of its own. Its mounts
// end with it.
type container struct {
	*launch.Process
	// memoryLimit and volumeSize are in bytes. Zero means none.
	memoryLimit, volumeSize int64
	// volume is the mount point inside the container.
	volume string
	// files holds the content of /run.
	files  map[string]string
	cgroup *memlimit.Group
	peak   Peak
}

// A Peak is the most that a container used during a siege, in bytes.
type Peak struct {
	Name string `json:"name"`
	// Memory excludes the page cache, which the kernel reclaims before it kills.
	Memory      uint64 `json:"memory"`
	MemoryLimit uint64 `json:"memoryLimit"`
	Volume      uint64 `json:"volume"`
	VolumeSize  uint64 `json:"volumeSize"`
}

func (r *run) newContainer(p *launch.Process, memoryLimit, volumeSize int64) *container {
	return &container{
		Process: p, memoryLimit: memoryLimit, volumeSize: volumeSize, volume: r.cluster.Path(p.Name, "data"), files: map[string]string{},
		peak: Peak{Name: p.Name, MemoryLimit: uint64(memoryLimit)},
	}
}

// enterContainer takes the container's directory, the file by which to join its cgroup, the size of
// its volume and a command.
const enterContainer = `dir=$1 procs=$2 size=$3
shift 3
PATH=$PATH:/usr/sbin:/sbin
if [ "$size" != 0 ]; then
	truncate -s "$size" "$dir/volume.img"
	mkfs.ext4 -q -m 0 "$dir/volume.img"
	mount -o loop "$dir/volume.img" "$dir/data"
	rm "$dir/volume.img"
fi
mount --bind "$dir/run/hosts" /etc/hosts
mount --bind "$dir/run/resolv.conf" /etc/resolv.conf
mount --bind "$dir/run" /run
echo $$ >"$procs"
exec "$@"`

func (r *run) startContainer(c *container) (err error) {
	r.logf("  start %s", c.Name)
	c.cgroup, err = memlimit.New(c.memoryLimit)
	if err != nil {
		return err
	}
	r.onClose(c.cgroup.Remove)
	dir := filepath.Dir(c.volume)
	c.files["hosts"], c.files["resolv.conf"] = r.resolverFiles()
	err = os.MkdirAll(c.volume, 0o700)
	for name, content := range c.files {
		path := filepath.Join(dir, "run", name)
		err = errors.Join(err, os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(content), 0o600))
	}
	if err != nil {
		return err
	}
	wrap(c.Process, "unshare", "--mount", "sh", "-ec", enterContainer, "sh", dir, c.cgroup.ProcsFile(), fmt.Sprint(c.volumeSize))
	r.onClose(func() error { return killIfRunning(c.Process) })
	r.containers = append(r.containers, c)
	return c.Start()
}

// mountedVolume returns the path of the volume for this process.
func (c *container) mountedVolume() string { return fmt.Sprint("/proc/", c.PID(), "/root", c.volume) }

// sample updates c.peak. It returns a Violation if c has ended or its volume is over half full.
func (c *container) sample() error {
	memory, err := c.cgroup.Memory()
	c.peak.Memory = max(c.peak.Memory, memory)
	if !c.Running() {
		return &Violation{CheckProcesses, fmt.Sprintf("%s ended with %s: %s", c.Name, c.ExitState(), c.LogTail())}
	}
	if err != nil || c.volumeSize == 0 {
		return err
	}
	used, size, err := disk.Usage(c.mountedVolume())
	if err != nil {
		return nil // the process is exiting, which the next sample reports
	}
	c.peak.Volume, c.peak.VolumeSize = max(c.peak.Volume, used), size
	if used > size/2 {
		return &Violation{CheckResources, fmt.Sprintf("%s uses %d of the %d MiB of its volume", c.Name, used>>20, size>>20)}
	}
	return nil
}

func printPeaks(w io.Writer, peaks []Peak) {
	if len(peaks) > 0 {
		fmt.Fprintf(w, "\n%-22s %9s %9s %9s %9s\n", "peaks in MiB", "memory", "limit", "volume", "size")
	}
	for _, p := range peaks {
		fmt.Fprintf(w, "  %-20s %9d %9d %9d %9d\n", p.Name, p.Memory>>20, p.MemoryLimit>>20, p.Volume>>20, p.VolumeSize>>20)
	}
}
