package login

import (
	"fmt"
	"slices"
	"testing"

	"trivet/internal/auth/pki"
	"trivet/internal/kube"
)

func TestLoginsDoNotQueueBehindFloods(t *testing.T) {
	s := New(Config{HasGrant: func(id pki.ID, _ kube.User) bool {
		return id.Tenant() == "user alice" || id.Tenant() == "namespace mallory"
	}})
	var queue taskQueue
	push := func(user string) {
		req := new(request)
		req.Spec.Username = user
		queue.Push(task{name: user, owner: s.ownerOf(req)})
	}
	for i := range 50 {
		push(fmt.Sprintf("system:serviceaccount:no-grant-%d:default", i))
		push(fmt.Sprintf("system:serviceaccount:mallory:sa-%d", i))
	}
	push("alice")
	if first := []string{queue.Pop().name, queue.Pop().name, queue.Pop().name}; !slices.Contains(first, "alice") {
		t.Errorf("the first logins are %q, want alice among them", first)
	}
}
