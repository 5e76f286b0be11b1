package admin

import (
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	operatorv1 "trivet/proto/trivet/operator/v1"
)

func TestWriteActorTree(t *testing.T) {
	failure := &operatorv1.ActorFailure{Actor: "web", Message: "boom", Time: timestamppb.Now()}
	tree := actorView{Name: "node-1", Kind: "node", State: "running", Children: []actorView{
		viewProcess(&operatorv1.NodeProcess{Name: "traffic", State: "running", Root: &operatorv1.Actor{
			ChildFailures: 3, LastChildFailure: failure, OmittedChildren: 7,
			Children: []*operatorv1.Actor{
				{Name: "web", Kind: "agent", State: "running", Restarts: 2, LastFailure: failure, MailboxDepth: 5, MailboxCapacity: 64},
			},
		}}),
		viewProcess(&operatorv1.NodeProcess{Name: "debug", State: "restarting", Restarts: 1, LastExit: "killed", Error: "not running"}),
	}}
	const want = `NAME              KIND     STATE       RESTARTS  MAILBOX  FAILURES
node-1            node     running     0         -        -
├── traffic       process  running     0         -        3 in children, last in web: boom (5s ago)
│   ├── web       agent    running     2         5/64     boom (5s ago)
│   └── (7 more)  -        -           -         -        -
└── debug         process  restarting  1         -        not running; killed
`
	var got strings.Builder
	if err := writeActorTree(&got, tree, func(*time.Time) string { return "5s" }); err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(want, got.String()); diff != "" {
		t.Errorf("writeActorTree() (-want +got):\n%s", diff)
	}
}
