package serverpool

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/internal/errs"
	"trivet/internal/sys/fsutil"
)

// OriginKey is the response header of health checks and renewals that identifies the server's cluster.
// Servers of different origins are separate clusters, even if they have the same CA.
const OriginKey = "trivet-origin"

// clusterFile is next to bookFile, and holds a knownCluster as JSON.
const clusterFile = "known-cluster"

// A knownCluster is the cluster to which a node or a client keeps. Its slices are never modified.
type knownCluster struct {
	Origin string `json:"origin"`
	// Members has the advertised addresses, and Dialed those through which the cluster was reached.
	Members []string `json:"members"`
	Dialed  []string `json:"dialed"`
}

func (k knownCluster) wasAt(address string) bool {
	return slices.Contains(k.Members, address) || slices.Contains(k.Dialed, address)
}

func (k knownCluster) equal(other knownCluster) bool {
	return k.Origin == other.Origin && slices.Equal(k.Members, other.Members) && slices.Equal(k.Dialed, other.Dialed)
}

// A sighting is what one server has said about its cluster.
type sighting struct {
	origin  string
	members []string
	// epoch is the zero value if the server has no leader.
	epoch epoch
	// dialed is the server's address, and configured are the addresses that the user has given.
	dialed     string
	configured []string
}

// A clusterMemory remembers one cluster and its highest epoch. The zero value keeps them only in
// memory. It is safe for concurrent use.
type clusterMemory struct {
	// dir, if set, has the files, which other processes share.
	dir string

	mu      sync.Mutex
	cluster knownCluster // guarded by mu
	highest epoch        // guarded by mu
}

// A refusal says why a server must not be used.
type refusal int

const (
	notRefused refusal = iota
	separateCluster
	missedRecovery
)

// judge returns what a memory of cluster and highest becomes after s, or else a refusal.
func judge(cluster knownCluster, highest epoch, s sighting) (knownCluster, epoch, refusal) {
	isOther := s.origin != "" && s.origin != cluster.Origin
	isFirst := cluster.Origin == ""
	switch {
	case isOther && !isFirst && !slices.ContainsFunc(s.configured, cluster.wasAt):
		highest = epoch{} // the user has turned to other servers
	case s.epoch.precedes(highest):
		return cluster, highest, missedRecovery
	case isOther && !isFirst && !s.succeeds(cluster, highest):
		return cluster, highest, separateCluster
	}
	if isOther {
		cluster = knownCluster{Origin: s.origin, Members: s.members}
	}
	if s.epoch != (epoch{}) {
		highest = s.epoch
	}
	if s.origin == "" {
		return cluster, highest, notRefused
	}
	// A server without a leader may have an outdated membership.
	if s.epoch != (epoch{}) && len(s.members) > 0 {
		cluster.Members = s.members
	}
	if !slices.Contains(cluster.Dialed, s.dialed) {
		cluster.Dialed = cleanAddresses(append([]string{s.dialed}, cluster.Dialed...))
	}
	return cluster, highest, notRefused
}

// succeeds reports whether s shows a cluster that has taken the place of old. Either old can have no quorum
// any more, because the new servers have its addresses, or they answer at one of its addresses with a later epoch.
// Only an operator causes that, by a restore or by a new installation in Kubernetes. An accidental cluster starts at zero.
func (s sighting) succeeds(old knownCluster, highest epoch) bool {
	taken := 0
	for _, address := range old.Members {
		if slices.Contains(s.members, address) {
			taken++
		}
	}
	isLater := highest.number < s.epoch.number && old.wasAt(s.dialed)
	return taken > len(old.Members)/2 || isLater
}

// observe records s unless it is refused, and returns the highest epoch. After an error, s is still known in memory.
func (m *clusterMemory) observe(s sighting) (_ refusal, highest epoch, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	cluster, highest, refused := judge(m.cluster, m.highest, s)
	isKnown := cluster.equal(m.cluster) && highest == m.highest
	if m.dir == "" || (isKnown && refused == notRefused) {
		m.cluster, m.highest = cluster, highest
		return refused, highest, nil
	}
	// Another process may know more.
	storedCluster, storedEpoch := m.load()
	if storedCluster.Origin != "" {
		m.cluster = storedCluster
	}
	if storedEpoch != (epoch{}) && !storedEpoch.precedes(m.highest) {
		m.highest = storedEpoch
	}
	m.cluster, m.highest, refused = judge(m.cluster, m.highest, s)
	if refused == notRefused && (!m.cluster.equal(storedCluster) || m.highest != storedEpoch) {
		err = m.save()
	}
	return refused, m.highest, err
}

// load returns the zero value for a file that is missing or malformed.
func (m *clusterMemory) load() (cluster knownCluster, highest epoch) {
	data, _ := os.ReadFile(filepath.Join(m.dir, clusterFile))
	if json.Unmarshal(data, &cluster) != nil {
		cluster = knownCluster{}
	}
	data, _ = os.ReadFile(filepath.Join(m.dir, epochFile))
	return cluster, parseEpoch(string(data))
}

// save requires that m.mu is held.
func (m *clusterMemory) save() error {
	cluster, _ := json.Marshal(m.cluster) // cannot fail for these types
	highest := []byte(m.highest.String() + "\n")
	clusterPath, epochPath := filepath.Join(m.dir, clusterFile), filepath.Join(m.dir, epochFile)
	return fsutil.Save(clusterPath, func() error {
		if err := fsutil.WriteFile(epochPath, highest, 0o600); err != nil {
			return err
		}
		return fsutil.WriteFile(clusterPath, cluster, 0o600)
	})
}

// checkCluster returns an error if the server belongs to another cluster, or has missed a recovery or a restore.
// Servers that return after one can elect a leader of their own, whose state has access that has since been withdrawn.
func (c *Conn) checkCluster(header metadata.MD) error {
	s := sighting{
		origin:     strings.Join(header.Get(OriginKey), ""),
		members:    listAddresses(header.Get(MembersKey)),
		epoch:      parseEpoch(strings.Join(header.Get(EpochKey), "")),
		dialed:     c.Address,
		configured: c.pool.cfg.Servers,
	}
	if s.origin == "" && s.epoch == (epoch{}) {
		return nil
	}
	memory := &c.pool.memory
	if book := c.pool.cfg.Learned; book != nil {
		memory = &book.memory
	}
	refused, highest, err := memory.observe(s)
	if err != nil {
		c.pool.cfg.Logger.Warn("failed to store which cluster this is; that will be lost on exit", "err", err)
	}
	switch refused {
	case separateCluster:
		return errs.Errorf(codes.Unavailable, "server %s belongs to a separate cluster", c).
			WithHint("start the servers that were in use, and run `trivet doctor`; if they are gone for good, "+
				"restore the new ones with --server, or else %s",
				memory.describeReset(clusterFile))
	case missedRecovery:
		return errs.Errorf(codes.Unavailable,
			"server %s has missed a recovery of the cluster: its epoch is %d, not %d", c, s.epoch.number, highest.number).
			WithHint("start the server that was recovered, and run `trivet doctor`; if the recovery was undone on purpose, %s",
				memory.describeReset(epochFile))
	}
	return nil
}

// describeReset says how to make this process forget what a file holds.
func (m *clusterMemory) describeReset(file string) string {
	if m.dir == "" {
		return "start again"
	}
	return "delete " + filepath.Join(m.dir, file) + " and start again"
}
