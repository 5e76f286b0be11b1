//go:build linux

package rbac

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/codes"
	authenticationv1 "k8s.io/api/authentication/v1"
	authorizationv1 "k8s.io/api/authorization/v1"
	rbacv1 "k8s.io/api/rbac/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/rest"

	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/timing/retry"
)

func newReviewer(t *testing.T, config *rest.Config) *Reviewer {
	t.Helper()
	client, err := kubeapi.NewClient(config)
	if err != nil {
		t.Fatal(err)
	}
	return New(client)
}

func TestReviewCache(t *testing.T) {
	var reviews atomic.Int32
	var forbidden atomic.Bool
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		reviews.Add(1)
		var review authorizationv1.SubjectAccessReview
		if err := json.NewDecoder(req.Body).Decode(&review); err != nil || forbidden.Load() {
			w.WriteHeader(http.StatusForbidden)
			return
		}
		s := review.Spec
		review.Status.Allowed = fmt.Sprintln(s.User, s.UID, s.Groups, s.Extra) == "alice 7 [dev] map[scope:[full]]\n"
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(review)
	}))
	defer server.Close()
	r, now := newReviewer(t, &rest.Config{Host: server.URL}), time.Now()
	r.now = func() time.Time { return now }
	check := func(scope string, want bool, wantReviews int32) error {
		t.Helper()
		user := kubeapi.NewUser(authenticationv1.UserInfo{
			Username: "alice", UID: "7", Groups: []string{"dev"}, Extra: map[string]authenticationv1.ExtraValue{"scope": {scope}},
		})
		got, err := r.Check(t.Context(), user, kube.WorkloadRule("steal", "a", "web"))
		if n := reviews.Swap(0); got != want || n != wantReviews {
			t.Errorf("Check(%s) = %v, %v after %d reviews; want %v after %d", scope, got, err, n, want, wantReviews)
		}
		return err
	}
	err := errors.Join(check("full", true, 1), check("full", true, 0), check("read", false, 1), check("read", false, 0))
	r.bindings.generation.Add(1)
	if err := errors.Join(err, check("read", false, 1)); err != nil {
		t.Fatal(err)
	}

	// A rule that the server itself lacks is not a denial of the user.
	now = now.Add(allowTTL)
	forbidden.Store(true)
	if err := check("full", false, 1); errs.Code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), "subjectaccessreviews") {
		t.Errorf("Check() = %v, want FailedPrecondition with the server's rule", err)
	}
}

func TestOneUserCannotFillTheQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newReviewer(t, &rest.Config{Host: "http://api"})
		r.requests = semaphore.NewWeighted(0) // every review queues until it times out
		isRefused := func(name string, n int) bool {
			user := kubeapi.NewUser(authenticationv1.UserInfo{Username: name})
			_, err := r.Check(t.Context(), user, kube.WorkloadRule("steal", fmt.Sprint(n), ""))
			return strings.Contains(err.Error(), "too many checks")
		}
		for n := range maxUserReviews {
			go isRefused("mallory", n)
		}
		synctest.Wait()
		if mallory, alice := isRefused("mallory", -1), isRefused("alice", -1); !mallory || alice {
			t.Errorf("refused mallory: %t, alice: %t; want only mallory", mallory, alice)
		}
		synctest.Wait()
		if isRefused("mallory", -1) {
			t.Error("finished reviews still count")
		}
	})
}

func TestFullNodeStillRechecksRoles(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newReviewer(t, &rest.Config{Host: "http://api", Transport: slowAPIServer{}})
		r.rechecks = semaphore.NewWeighted(0) // every review in a namespace queues until it times out
		user := kubeapi.NewUser(authenticationv1.UserInfo{Username: "alice"})
		var wg sync.WaitGroup
		defer wg.Wait()
		for n := range maxNodeReviews {
			wg.Go(func() { _, _ = r.Recheck(t.Context(), "node", user, kube.WorkloadRule("steal", fmt.Sprint(n), "")) })
		}
		synctest.Wait()
		if allowed, err := r.Recheck(t.Context(), "node", user, kube.WorkloadRule("steal", "", "")); allowed || err != nil {
			t.Errorf("Recheck() without a namespace = %t, %v; want a denial", allowed, err)
		}
	})
}

// A slowAPIServer denies every review after a delay.
type slowAPIServer struct{}

func (slowAPIServer) RoundTrip(*http.Request) (*http.Response, error) {
	time.Sleep(100 * time.Millisecond) // on the fake clock
	w := httptest.NewRecorder()
	w.Header().Set("Content-Type", "application/json")
	err := json.NewEncoder(w).Encode(authorizationv1.SubjectAccessReview{})
	return w.Result(), err
}

func TestOneNodeCannotBlockRechecks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newReviewer(t, &rest.Config{Host: "http://api", Transport: slowAPIServer{}})
		recheck := func(node, user string) error {
			_, err := r.Recheck(t.Context(), node, kubeapi.NewUser(authenticationv1.UserInfo{Username: user}), kube.WorkloadRule("steal", "a", ""))
			return err
		}
		var wg sync.WaitGroup
		defer wg.Wait()
		for n := range 1500 { // more than the API server answers within reviewTimeout
			wg.Go(func() { _ = recheck("hostile", fmt.Sprint(n)) })
		}
		synctest.Wait()
		if err := errors.Join(recheck("honest", "alice"), recheck("", "bob")); err != nil {
			t.Error(err)
		}
	})
}

func TestJobsOfOneUserAreAllReviewed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newReviewer(t, &rest.Config{Host: "http://api", Transport: slowAPIServer{}})
		var wg sync.WaitGroup
		defer wg.Wait()
		for job := range 40 {
			// Each job has its own token, so they share no decision.
			user := kubeapi.NewUser(authenticationv1.UserInfo{Username: "system:serviceaccount:shop:ci", UID: fmt.Sprint(job)})
			for _, verb := range []string{"steal", "copy", "connect", "env", "files", "observe"} {
				wg.Go(func() {
					if _, err := r.Check(t.Context(), user, kube.WorkloadRule(verb, "shop", "web")); err != nil {
						t.Error(err)
					}
				})
			}
		}
	})
}

// A hostileAPIServer allows every review, except that it never answers in the namespace "slow".
type hostileAPIServer struct{}

func (hostileAPIServer) RoundTrip(req *http.Request) (*http.Response, error) {
	var review authorizationv1.SubjectAccessReview
	if err := json.NewDecoder(req.Body).Decode(&review); err != nil {
		return nil, err
	}
	w := httptest.NewRecorder()
	w.Header().Set("Content-Type", "application/json")
	review.Status.Allowed = review.Spec.ResourceAttributes.Namespace != ""
	err := json.NewEncoder(w).Encode(review)
	if review.Spec.ResourceAttributes.Namespace == "slow" {
		<-req.Context().Done()
		return nil, req.Context().Err()
	}
	return w.Result(), err
}

func TestLateRecheckFillsTheCache(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newReviewer(t, &rest.Config{Host: "http://api", Transport: slowAPIServer{}})
		user, rule := kubeapi.NewUser(authenticationv1.UserInfo{Username: "alice"}), kube.WorkloadRule("steal", "shop", "")
		late, cancel := context.WithCancel(t.Context())
		cancel()
		if _, err := r.Recheck(late, "node", user, rule); err == nil {
			t.Fatal("the first round did not wait, but has an answer")
		}
		time.Sleep(time.Second) // on the fake clock
		if ok, err := r.Recheck(late, "node", user, rule); ok || err != nil {
			t.Errorf("in the next round, Recheck() = %t, %v; want a denial", ok, err)
		}
	})
}

func TestSlowNamespaceCannotPreventRevocation(t *testing.T) {
	for name, tc := range map[string]struct {
		user                  string
		outage, flood, denied bool
	}{
		"binding removed": {user: "mallory", denied: true},
		"queues are full": {user: "mallory", flood: true, denied: true},
		"still bound":     {user: "alice"},
		"outage":          {user: "mallory", outage: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			r := newReviewer(t, &rest.Config{Host: "http://api", Transport: hostileAPIServer{}})
			for _, s := range r.bindings.stores() {
				s.synced.Store(true)
			}
			meta := metav1.ObjectMeta{Namespace: "slow", Name: "dev"}
			steal := rbacv1.PolicyRule{APIGroups: []string{kube.Group}, Resources: []string{"workloads"}, Verbs: []string{"steal"}}
			add(r.bindings.roles, &rbacv1.Role{ObjectMeta: meta, Rules: []rbacv1.PolicyRule{steal}})
			add(r.bindings.local, &rbacv1.RoleBinding{
				ObjectMeta: meta, RoleRef: rbacv1.RoleRef{Kind: "Role", Name: "dev"}, Subjects: []rbacv1.Subject{{Kind: rbacv1.UserKind, Name: "alice"}},
			})
			if tc.outage {
				r.clusterRechecks = semaphore.NewWeighted(0)
			}
			user, denied := kubeapi.NewUser(authenticationv1.UserInfo{Username: tc.user}), false
			rule := kube.WorkloadRule("steal", "slow", "web")
			var wg sync.WaitGroup
			defer wg.Wait()
			for round := 0; !denied && round < 3; round++ {
				for n := 0; tc.flood && n < 8*maxNodeReviews; n++ {
					login := kubeapi.NewUser(authenticationv1.UserInfo{Username: "alice", UID: fmt.Sprint(n)})
					wg.Go(func() { _, _ = r.Recheck(t.Context(), "node", login, rule) })
				}
				synctest.Wait()
				ctx, cancel := context.WithTimeout(t.Context(), 700*time.Millisecond)
				allowed, err := r.Recheck(ctx, "node", user, rule)
				denied = !allowed && err == nil
				cancel()
				_ = retry.Sleep(t.Context(), 10*time.Second) // any answer arrives meanwhile
				r.bindings.generation.Add(1)
			}
			if denied != tc.denied {
				t.Errorf("%s: denied = %t, want %t", name, denied, tc.denied)
			}
		})
	}
}
