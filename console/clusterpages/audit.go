package clusterpages

import (
	"bytes"
	"cmp"
	"context"
	"regexp"
	"slices"
	"sync"
	"time"

	"google.golang.org/genproto/googleapis/rpc/code"
	"google.golang.org/grpc"

	"trivet/console"
	"trivet/internal/auth/pki"
	"trivet/internal/render"
	"trivet/internal/rpc/listing"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

var auditClasses = []string{"security", "action", "lifecycle"}

// An auditLog mirrors the records that the cluster retains, so that a refresh transfers
// only new ones.
type auditLog struct {
	mu     sync.Mutex
	chains map[string][]*auditRecord // by class, oldest first; replaced, never modified
}

type auditRecord struct {
	*operatorv1.AuditRecord
	Chain, Result string
	At            time.Time
	Caller        pki.ID
}

type auditView struct {
	Classes []string
	Evicted uint64
	List    console.List[*auditRecord]
}

// An auditReader returns the records of one class after a number, and the chain's head.
type auditReader func(after uint64) ([]*auditRecord, *operatorv1.AuditHead, error)

const uuid = `([0-9a-f]{8})(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}`

var (
	digestPattern    = regexp.MustCompile(`(sha256:[0-9a-f]{12})[0-9a-f]{52}`)
	interceptPattern = regexp.MustCompile(uuid + `:(\S+)`)
	uuidPattern      = regexp.MustCompile(uuid)
)

// shortenIDs abbreviates the digests and UUIDs in s, and puts the name of an intercept before
// its session.
func shortenIDs(s string) string {
	s = interceptPattern.ReplaceAllString(s, "$2 (session $1…)")
	return uuidPattern.ReplaceAllString(digestPattern.ReplaceAllString(s, "$1…"), "$1…")
}

func newAuditLog() *auditLog { return &auditLog{chains: map[string][]*auditRecord{}} }

func (l *auditLog) load(r *console.Request) (any, error) {
	v, classes := auditView{Classes: auditClasses}, auditClasses
	if class := r.Param("class"); class != "" {
		classes = []string{class}
		if !slices.Contains(auditClasses, class) {
			return nil, console.NotFoundf("the audit log has no class %q", class)
		}
	}
	var records []*auditRecord
	for _, class := range classes {
		chain, err := l.update(class, newAuditReader(r, class))
		if err != nil {
			return nil, err
		}
		records = append(records, chain...)
		if len(chain) > 0 {
			v.Evicted += chain[len(chain)-1].GetNumber() - uint64(len(chain))
		}
	}
	slices.SortFunc(records, func(a, b *auditRecord) int {
		return cmp.Or(b.At.Compare(a.At), cmp.Compare(b.GetRevision(), a.GetRevision()), cmp.Compare(a.Chain, b.Chain), cmp.Compare(b.GetNumber(), a.GetNumber()))
	})
	v.List = console.Paginate(r, records, func(a *auditRecord) string {
		return render.JoinFields(a.GetIdentity(), a.GetAction(), a.GetSubject(), a.Result, a.GetDetail())
	})
	return v, nil
}

// update brings one chain up to date and returns it.
func (l *auditLog) update(class string, read auditReader) ([]*auditRecord, error) {
	l.mu.Lock()
	chain := l.chains[class]
	l.mu.Unlock()
	chain, err := extendChain(chain, read)
	if err != nil {
		return nil, err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.chains[class] = chain
	return chain, nil
}

// extendChain reads the last known record again, to notice when a snapshot restore has
// replaced the log.
func extendChain(chain []*auditRecord, read auditReader) ([]*auditRecord, error) {
	if len(chain) > 0 {
		last := chain[len(chain)-1]
		tail, head, err := read(last.GetNumber() - 1)
		if err != nil {
			return nil, err
		}
		if len(tail) > 0 && bytes.Equal(tail[0].GetHash(), last.GetHash()) {
			retained := selectItems(chain, func(a *auditRecord) bool { return a.GetNumber() >= head.GetOldest() })
			return append(retained, tail[1:]...), nil
		}
	}
	chain, _, err := read(0)
	return chain, err
}

func newAuditReader(r *console.Request, class string) auditReader {
	return func(after uint64) (records []*auditRecord, head *operatorv1.AuditHead, err error) {
		err = r.Pool.Do(r.Context(), func(ctx context.Context, conn grpc.ClientConnInterface) error {
			stream, err := operatorsvc.NewOperatorClient(conn).ListAudit(ctx, &operatorv1.ListAuditRequest{Class: class, After: after})
			if err != nil {
				return err
			}
			records = nil
			return listing.ForEachMessage(stream, func(resp *operatorv1.ListAuditResponse) error {
				for _, record := range resp.GetRecords() {
					records = append(records, viewRecord(class, record))
				}
				if heads := resp.GetHeads(); len(heads) > 0 {
					head = heads[0]
				}
				return nil
			})
		})
		return records, head, err
	}
}

func viewRecord(class string, record *operatorv1.AuditRecord) *auditRecord {
	caller, err := pki.ParseID(record.GetIdentity())
	if err != nil {
		caller = pki.ID{Name: record.GetIdentity()}
	}
	return &auditRecord{
		AuditRecord: record, Chain: class, At: time.Unix(0, record.GetTime()), Caller: caller,
		Result: cmp.Or(record.GetReason(), code.Code(record.GetCode()).String()),
	}
}
