//go:build linux

package cgroup

import (
	"errors"
	"io/fs"
	"net/url"
	"path"
	"slices"
	"strconv"
)

// tenantsChild is the child of a Subtree that has a leaf for each tenant.
const tenantsChild = "trivet-tenants"

// tenantLeaf returns the name of a tenant's leaf, which differs from that of any interface file.
func tenantLeaf(tenant string) string { return "tenant-" + url.PathEscape(tenant) }

// Confine moves the process pid into the leaf of a tenant. From then on, what it allocates counts
// against the limit each, and with that of all other tenants against total. Both are in bytes.
// All tenants together compete for CPU time as one process. [Subtree.Limit] must have succeeded.
//
// A leaf outlives its processes, because the kernel memory that they were charged for does.
func (s *Subtree) Confine(pid int, tenant string, each, total int64) error {
	leaf := path.Join(tenantsChild, tenantLeaf(tenant))
	if s.confine(pid, leaf, each, total) == nil {
		return nil
	}
	// Another process may have removed the leaf while it was empty.
	return s.confine(pid, leaf, each, total)
}

func (s *Subtree) confine(pid int, leaf string, each, total int64) error {
	err := errors.Join(s.memory.mkdir(tenantsChild), s.memory.mkdir(leaf))
	if !s.memory.legacy {
		err = errors.Join(err, s.memory.write(tenantsChild+"/cgroup.subtree_control", "+memory"))
	}
	err = errors.Join(err,
		s.memory.write(path.Join(tenantsChild, s.memoryFile()), strconv.FormatInt(total, 10)),
		s.memory.write(path.Join(leaf, s.memoryFile()), strconv.FormatInt(each, 10)),
		s.memory.write(leaf+"/cgroup.procs", strconv.Itoa(pid)))
	if err != nil || !s.cpu.legacy {
		return err
	}
	return errors.Join(s.cpu.mkdir(tenantsChild), s.cpu.mkdir(leaf), s.cpu.write(leaf+"/cgroup.procs", strconv.Itoa(pid)))
}

// RemoveTenants deletes the leaves without processes, except those of the tenants in keep.
func (s *Subtree) RemoveTenants(keep []string) {
	for _, c := range s.controllers() {
		entries, _ := fs.ReadDir(c.dir.FS(), tenantsChild) // there may be none
		for _, entry := range entries {
			kept := slices.ContainsFunc(keep, func(tenant string) bool { return tenantLeaf(tenant) == entry.Name() })
			if entry.IsDir() && !kept {
				_ = c.dir.Remove(path.Join(tenantsChild, entry.Name()))
			}
		}
	}
}
