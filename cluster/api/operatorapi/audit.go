//go:build linux

package operatorapi

import (
	"context"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/fsm"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// auditPoll is how often a following stream checks for records. Audit records
// produce no watch events.
const auditPoll = 250 * time.Millisecond

// auditClasses lists the classes in output order.
var auditClasses = []commandv1.AuditClass{
	commandv1.AuditClass_AUDIT_CLASS_SECURITY, commandv1.AuditClass_AUDIT_CLASS_ACTION, commandv1.AuditClass_AUDIT_CLASS_LIFECYCLE,
}

func parseAuditClasses(name string) ([]commandv1.AuditClass, error) {
	if name == "" {
		return auditClasses, nil
	}
	for _, c := range auditClasses {
		if strings.EqualFold("AUDIT_CLASS_"+name, c.String()) {
			return []commandv1.AuditClass{c}, nil
		}
	}
	return nil, errs.Errorf(codes.InvalidArgument, "unknown audit class %q", name).
		WithHint("valid classes are security, action and lifecycle")
}

// ListAudit streams the records of one revision, ordered by class and number and
// followed by the chain heads. With follow set, it sends later batches in the same
// form. Records evicted before they are sent are counted in the next record.
func (s *Service) ListAudit(req *operatorv1.ListAuditRequest, stream grpc.ServerStreamingServer[operatorv1.ListAuditResponse]) error {
	classes, err := parseAuditClasses(req.GetClass())
	if err != nil {
		return err
	}
	root, err := s.read(stream.Context())
	if err != nil {
		return err
	}
	sent := make(map[commandv1.AuditClass]*commandv1.AuditHead, len(classes))
	after := func(c commandv1.AuditClass) uint64 {
		if sent[c] == nil && req.GetUnexported() {
			// Only the first batch of a class starts at its export mark.
			return max(req.GetAfter(), headOf(root, c).GetExported())
		}
		return max(req.GetAfter(), sent[c].GetNumber())
	}
	if err := sendAudit(stream, root, classes, after); err != nil || !req.GetFollow() {
		return err
	}
	tick := time.NewTicker(auditPoll)
	defer tick.Stop()
	for {
		for _, h := range root.Meta().GetAudit() {
			sent[h.GetClass()] = h
		}
		select {
		case <-tick.C:
		case <-stream.Context().Done():
			return stream.Context().Err()
		case <-s.cfg.Stopping:
			return errs.Errorf(codes.Unavailable, "this server is shutting down").
				WithHint("resume on another server after the last number of each class")
		}
		next := s.cfg.Core.Root()
		if next.Revision() == root.Revision() {
			continue
		}
		if !extendsChains(next, sent) {
			// The numbers that the client has seen may now belong to other records.
			return errs.New(codes.Aborted, fsm.ReasonAuditReplaced, "audit log was replaced by a snapshot restore").
				WithHint("read it again from the beginning")
		}
		root = next
		if !hasNewRecords(root, classes, sent) {
			continue
		}
		if err := sendAudit(stream, root, classes, after); err != nil {
			return err
		}
	}
}

// extendsChains reports whether the chains in root continue from the heads in sent.
func extendsChains(root *fsm.Root, sent map[commandv1.AuditClass]*commandv1.AuditHead) bool {
	for class, previous := range sent {
		current := headOf(root, class)
		if current.GetNumber() < previous.GetNumber() {
			return false
		}
		for row := range root.Audit(class, previous.GetNumber()-1) {
			// The number differs if the old head has been evicted.
			if row.GetNumber() == previous.GetNumber() && string(row.GetHash()) != string(previous.GetHash()) {
				return false
			}
			break
		}
	}
	return true
}

func hasNewRecords(root *fsm.Root, classes []commandv1.AuditClass, sent map[commandv1.AuditClass]*commandv1.AuditHead) bool {
	for _, c := range classes {
		if headOf(root, c).GetNumber() > sent[c].GetNumber() {
			return true
		}
	}
	return false
}

func headOf(root *fsm.Root, class commandv1.AuditClass) *commandv1.AuditHead {
	for _, h := range root.Meta().GetAudit() {
		if h.GetClass() == class {
			return h
		}
	}
	return nil
}

// sendAudit sends one batch, split into pages. Only the last page has the heads.
func sendAudit(
	stream grpc.ServerStreamingServer[operatorv1.ListAuditResponse], root *fsm.Root, classes []commandv1.AuditClass,
	after func(commandv1.AuditClass) uint64,
) error {
	out := &operatorv1.ListAuditResponse{Revision: root.Revision()}
	size := 0
	for _, c := range classes {
		last := after(c)
		for row := range root.Audit(c, last) {
			n := proto.Size(row)
			// A page holds at least one record, however large.
			if len(out.GetRecords()) == maxPageRows || (len(out.GetRecords()) > 0 && size+n > maxPageBytes) {
				if err := stream.Send(out); err != nil {
					return err
				}
				out, size = &operatorv1.ListAuditResponse{Revision: root.Revision()}, 0
			}
			record := ToAuditRecord(row)
			record.EvictedBefore = row.GetNumber() - last - 1
			last = row.GetNumber()
			out.Records = append(out.Records, record)
			size += n
		}
	}
	for _, c := range classes {
		if h := headOf(root, c); h != nil {
			out.Heads = append(out.Heads, ToAuditHead(h))
		}
	}
	return stream.Send(out)
}

// MarkAuditExported records that the caller has saved the log up to the given heads.
func (s *Service) MarkAuditExported(ctx context.Context, req *operatorv1.MarkAuditExportedRequest) (*operatorv1.MarkAuditExportedResponse, error) {
	if n := len(req.GetHeads()); n == 0 || n > len(auditClasses) {
		return nil, errs.Errorf(codes.InvalidArgument, "got %d chain heads, want 1 to %d", n, len(auditClasses)).
			WithHint("pass the heads that ListAudit returned")
	}
	op := new(commandv1.MarkAuditExported)
	for _, h := range req.GetHeads() {
		op.Heads = append(op.Heads, &commandv1.AuditHead{Class: commandv1.AuditClass(h.GetClass()), Number: h.GetNumber(), Hash: h.GetHash(), Dropped: h.GetDropped()})
	}
	res, err := s.propose(ctx, &commandv1.Command{Op: &commandv1.Command_MarkAuditExported{MarkAuditExported: op}})
	if err != nil {
		return nil, err
	}
	return &operatorv1.MarkAuditExportedResponse{Revision: res.GetRevision()}, nil
}
