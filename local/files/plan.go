package files

import (
	"context"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"trivet/client"
)

// Each volume gets an equal share of maxTotalBytes, up to maxVolumeBytes.
const (
	maxVolumes       = 64
	maxVolumeEntries = 10_000
	maxVolumeBytes   = 256 << 20
	maxTotalBytes    = 2 << 30
)

// A Bind pairs the copy of a volume with its path in the container.
type Bind struct {
	// Local is a directory or a file, whose inode does not change.
	Local string
	// Real is absolute and has no local symbolic links. It need not exist.
	Real string
}

// A plan holds the volumes that were chosen from one list.
type plan struct {
	listed  []client.Volume
	volumes []volume
	// first marks the plan from which the binds are made.
	first bool
	// unlisted says why the first plan is empty.
	unlisted error

	stop    context.CancelFunc
	workers sync.WaitGroup
}

type volume struct {
	remoteVolume
	// target is Bind.Real, or "" if the volume is only copied.
	target string
	// declared is [client.Volume.Declared].
	declared bool
	// attempted is closed after the first pass.
	attempted chan struct{}
}

func (p *plan) contains(name string) bool {
	return slices.ContainsFunc(p.volumes, func(v volume) bool { return v.Path == name })
}

func (p *plan) stopWorkers() {
	if p.stop != nil {
		p.stop()
	}
	p.workers.Wait()
}

// makePlan chooses the volumes to copy and reports the skipped ones.
func (c *copier) makePlan(listed []client.Volume, first bool) *plan {
	p := &plan{listed: listed, first: first}
	skip := slices.Clone(c.opts.skipVolumes)
	for _, v := range listed {
		skip = append(skip, v.Path)
		switch {
		case p.contains(v.Path), slices.ContainsFunc(c.opts.skipVolumes, func(dir string) bool { return isWithin(v.Path, dir) }):
			// The volume is part of another one, or the user has excluded it.
		case len(p.volumes) == maxVolumes:
			c.warnOnce("count", warningf(reasonVolume, "only %d volumes are copied", maxVolumes).WithHint("choose with --volume PATH-"))
		default:
			if target, ok := c.chooseVolume(v); ok {
				p.volumes = append(p.volumes, volume{remoteVolume{Path: v.Path}, target, v.Declared, make(chan struct{})})
			}
		}
	}
	for i := range p.volumes {
		v := &p.volumes[i]
		v.Skip, v.MaxEntries, v.MaxBytes = skip, maxVolumeEntries, min(maxVolumeBytes, maxTotalBytes/int64(len(p.volumes)))
	}
	if first {
		c.warnMissing(listed)
	}
	return p
}

func (c *copier) warnMissing(listed []client.Volume) {
	if len(listed) == 0 && c.opts.mount != "" {
		c.cfg.notef("the container has no volumes")
	}
	for _, name := range c.opts.volumes {
		if !slices.ContainsFunc(listed, func(v client.Volume) bool { return v.Path == name }) {
			c.cfg.Warn(warningf(reasonVolume, "the container has no volume at %s", name))
		}
	}
	for _, dir := range c.opts.skipVolumes {
		overlaps := func(v client.Volume) bool { return isWithin(v.Path, dir) || isWithin(dir, v.Path) }
		if len(listed) > 0 && !slices.ContainsFunc(listed, overlaps) {
			c.cfg.Warn(warningf(reasonVolume, "--volume %s- excludes nothing, because no volume is there", dir))
		}
	}
}

// chooseVolume reports whether to copy v, and where to bind it.
func (c *copier) chooseVolume(v client.Volume) (target string, ok bool) {
	forced := slices.Contains(c.opts.volumes, v.Path)
	if v.Missing != nil {
		c.warnOnce("missing", relabel(reasonVolume, v.Missing))
	}
	switch {
	case v.Missing != nil && !c.snapshot().Has(v.Path):
		// No earlier copy exists that could stand in for the incomplete volume.
		return "", false
	case !path.IsAbs(v.Path) || path.Clean(v.Path) != v.Path || v.Path == "/":
		// The path comes from the cluster and becomes part of a local path.
		c.warnOnce(v.Path, warningf(reasonVolume, "skipped volume %q: invalid path", v.Path))
		return "", false
	case v.HostPath && !forced:
		c.reportSkipped(v.Path, "it is a hostPath volume")
		return "", false
	case !c.cfg.RealPaths:
		return "", true
	}
	target, objection := v.Path, findImageObjection(v.Path)
	if !c.cfg.InContainer {
		target = resolveLinks(v.Path)
		objection = findObjection(v.Path, target)
	}
	// A volume that cannot be bound at its real path is still copied for --mount.
	if objection != "" && !forced {
		c.reportSkipped(v.Path, objection)
		return "", c.opts.mount != ""
	}
	return target, true
}

// reportSkipped warns about a volume, unless the application is unlikely to miss it.
func (c *copier) reportSkipped(name, cause string) {
	if matchAny(scratchDirs, name) {
		c.cfg.notef("skipped volume %s: %s", name, cause)
		return
	}
	argument := name
	if !bareValue.MatchString(name) { // the user may paste it into a shell
		argument = "PATH"
	}
	c.warnOnce(name, warningf(reasonVolume, "skipped volume %s: %s", name, cause).
		WithHint("to use it anyway, add --volume %s; otherwise add --volume %[1]s- (both also work in trivet.yaml)", argument))
}

// listBinds returns the outermost volumes that have a copy.
func (c *copier) listBinds(p *plan) (binds []Bind) {
	byTarget := func(a, b volume) int { return strings.Compare(a.target, b.target) }
	for _, v := range slices.SortedFunc(slices.Values(p.volumes), byTarget) {
		b := Bind{Local: filepath.Join(c.dir.Path(), v.Path), Real: v.target}
		outer := slices.IndexFunc(binds, func(o Bind) bool { return isWithin(b.Real, o.Real) })
		switch info, err := os.Lstat(b.Local); {
		case v.target == "", outer >= 0 && isWithin(filepath.ToSlash(b.Local), filepath.ToSlash(binds[outer].Local)):
			// It has no target, or comes with the bind of an outer volume.
		case outer >= 0, err != nil, !info.IsDir() && !info.Mode().IsRegular():
			c.warnNotBound(v.Path)
		default:
			binds = append(binds, b)
		}
	}
	return binds
}

func (c *copier) warnNotBound(name string) {
	c.warnOnce(name, warningf(reasonVolume, "volume %s is not at its real path for this run", name).
		WithHint("any copy is below %s", c.dir.Path()))
}

// isWithin reports whether the clean path name is dir or below it.
func isWithin(name, dir string) bool { return dir == "/" || strings.HasPrefix(name+"/", dir+"/") }
