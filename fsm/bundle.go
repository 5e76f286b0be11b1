package fsm

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"trivet/internal/stringsx"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Limits and digest format of module bundles.
const (
	maxBundles      = 1000
	maxSignature    = 1024
	digestPrefix    = "sha256:"
	digestHexDigits = 64
)

const (
	// MaxBundleBytes bounds the size of all bundles. It is a quarter of the chart's volume, because each backup has them too.
	MaxBundleBytes = 512 << 20
	// bundleRetention is how long after its last push or rollout a bundle is kept if no module uses it, in nanoseconds.
	bundleRetention = 24 * 60 * 60 * 1e9
	// maxNamedModules bounds the modules that [Root.DescribeBundles] names.
	maxNamedModules = 3
)

// checkDigest accepts only the canonical form of a digest, so that a bundle cannot
// have two rows.
func checkDigest(digest string) *commandv1.Result {
	rest, ok := strings.CutPrefix(digest, digestPrefix)
	if !ok || len(rest) != digestHexDigits || strings.Trim(rest, "0123456789abcdef") != "" {
		return invalid("invalid bundle digest %q: must be sha256: followed by 64 lowercase hexadecimal digits",
			stringsx.Truncate(digest, maxText))
	}
	return nil
}

func (t *tx) putBundle(op *commandv1.PutBundle) *commandv1.Result {
	if res := firstRejection(t.operatorOnly("bundles"), checkDigest(op.GetDigest()), checkName("module name", op.GetModule()),
		checkLengths("version", op.GetVersion(), "key id", op.GetSigner(), "table", op.GetUpstreamTable())); res != nil {
		return res
	}
	if op.GetSize() == 0 {
		return invalid("bundle %s is empty", op.GetDigest())
	}
	if n := len(op.GetSignature()); n > maxSignature || (n == 0) != (op.GetSigner() == "") {
		return invalid("a signature must have a key ID and at most %d bytes", maxSignature)
	}
	t.forgetDiscarded(func(b *commandv1.BundleRow) bool { return b.GetDigest() == op.GetDigest() })
	row, exists := t.work.bundles.get(op.GetDigest())
	switch {
	case exists && len(op.GetSignature()) == 0 && t.work.bundleInUse(row):
		return withBundle(row)
	case exists:
		row = edit(row)
	default:
		row = &commandv1.BundleRow{
			Digest: op.GetDigest(), Size: op.GetSize(), Module: op.GetModule(), Version: op.GetVersion(), PushedBy: t.cmd.GetIdentity(),
			UpstreamProblem: stringsx.Truncate(op.GetUpstreamProblem(), maxResultText), UpstreamTable: op.GetUpstreamTable(),
		}
	}
	// Pushing a bundle again without a signature keeps its existing signature.
	if len(op.GetSignature()) > 0 {
		row.Signature, row.Signer = op.GetSignature(), op.GetSigner()
	}
	row.PushedAt = t.now()
	if !exists {
		if res := t.makeRoomForBundle(op.GetSize()); res != nil {
			t.discardBundle(discardedBundle{row: row})
			return res
		}
	}
	put(t, &t.work.bundles, row)
	return withBundle(row)
}

// makeRoomForBundle evicts the oldest unused bundles until one of the given size fits. If those in
// use leave no room, it changes nothing and returns a rejection.
func (t *tx) makeRoomForBundle(size uint64) *commandv1.Result {
	var unused []*commandv1.BundleRow
	usedBytes, unusedBytes := t.work.BundleBytesInUse(), uint64(0)
	for row := range t.work.Bundles {
		if !t.work.bundleInUse(row) {
			unused, unusedBytes = append(unused, row), unusedBytes+row.GetSize()
		}
	}
	if size > MaxBundleBytes || usedBytes+size > MaxBundleBytes {
		return withHint(errorf(commandv1.Code_CODE_FAILED_PRECONDITION, "the module needs %d MiB, and all modules may take %d MiB: %s",
			size>>20, MaxBundleBytes>>20, t.work.DescribeBundles()), "free some space with `trivet module delete NAME --force`")
	}
	slices.SortFunc(unused, func(a, b *commandv1.BundleRow) int {
		return cmp.Or(cmp.Compare(a.GetModifyRevision(), b.GetModifyRevision()), cmp.Compare(a.GetDigest(), b.GetDigest()))
	})
	// The count can always be met, because a module uses at most maxPreviousVersions and two more.
	for _, row := range unused {
		if usedBytes+unusedBytes+size <= MaxBundleBytes && t.work.bundles.rows.Len() < maxBundles {
			break
		}
		t.discardBundle(discardedBundle{row: row})
		unusedBytes -= row.GetSize()
	}
	return nil
}

// DescribeBundles says how much space the bundles take, and which modules take the most.
func (r *Root) DescribeBundles() string {
	var total uint64
	var names []string
	sizes := make(map[string]uint64)
	for row := range r.Bundles {
		if sizes[row.GetModule()] == 0 {
			names = append(names, row.GetModule())
		}
		sizes[row.GetModule()] += row.GetSize()
		total += row.GetSize()
	}
	slices.SortFunc(names, func(a, b string) int { return cmp.Or(cmp.Compare(sizes[b], sizes[a]), cmp.Compare(a, b)) })
	text := fmt.Sprintf("the versions of modules take %d MiB", total>>20)
	for _, name := range names[:min(len(names), maxNamedModules)] {
		if mib := sizes[name] >> 20; mib > 0 {
			text += fmt.Sprintf(", %s %d MiB", name, mib)
		}
	}
	return text
}

// ExpiredBundles returns the bundles that a Tick at now drops. now is in Unix nanoseconds.
func (r *Root) ExpiredBundles(now int64) (rows []*commandv1.BundleRow) {
	for row := range r.Bundles {
		if !r.bundleInUse(row) && now-r.bundleLastUsed(row) >= bundleRetention {
			rows = append(rows, row)
		}
	}
	return rows
}

// bundleLastUsed returns when b was last pushed, or part of a rollout, in Unix nanoseconds. A rollback can
// thus be undone.
func (r *Root) bundleLastUsed(b *commandv1.BundleRow) int64 {
	last := b.GetPushedAt()
	for rollout := range r.RolloutsOf(b.GetModule()) {
		if b.GetDigest() == rollout.GetFromDigest() || b.GetDigest() == rollout.GetToDigest() {
			last = max(last, rollout.GetEndedAt())
		}
	}
	return last
}

// BundleBytesInUse returns the size of the bundles that do not expire, because a module runs them or can roll back to them.
func (r *Root) BundleBytesInUse() (bytes uint64) {
	for row := range r.Bundles {
		if r.bundleInUse(row) {
			bytes += row.GetSize()
		}
	}
	return bytes
}

// bundleInUse reports whether b is its module's current or upcoming version, or one to
// which it can be rolled back.
func (r *Root) bundleInUse(b *commandv1.BundleRow) bool {
	m, _ := r.modules.get(b.GetModule())
	if b.GetDigest() == m.GetDigest() || slices.Contains(m.GetPreviousDigests(), b.GetDigest()) {
		return true
	}
	rollout, _ := r.UnfinishedRollout(b.GetModule())
	return b.GetDigest() == rollout.GetToDigest()
}

func bundleNotFound(digest string) *commandv1.Result {
	return withHint(errorf(commandv1.Code_CODE_NOT_FOUND, "bundle %q not found", stringsx.Truncate(digest, maxText)), "push it first")
}

// checkBundle rejects a bundle that does not exist or belongs to another module.
func (t *tx) checkBundle(module, digest string) *commandv1.Result {
	row, ok := t.work.bundles.get(digest)
	if !ok {
		return bundleNotFound(digest)
	}
	if row.GetModule() != module {
		return invalid("bundle %s belongs to module %q, not %q", digest, row.GetModule(), module)
	}
	return nil
}
