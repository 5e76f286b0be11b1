package login

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	_ "trivet/test/kit/strict"
)

func TestJobsOfOneUserLogInAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := New(Config{
			Issue: func(context.Context, pki.Template, []byte) ([]byte, error) { return []byte("chain"), nil },
		})
		logIn := func(user string) error {
			req := new(request)
			req.Spec.Username = user
			_, err := s.issue(t.Context(), req)
			return err
		}
		const ci, jobs = "system:serviceaccount:shop:ci", 40
		var wg sync.WaitGroup
		for range jobs {
			wg.Go(func() {
				if err := logIn(ci); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()

		var last error
		for range loginBurst {
			last = logIn(ci)
		}
		if errs.Code(last) != codes.ResourceExhausted {
			t.Errorf("a flood of logins ended with %v, want ResourceExhausted", last)
		}
		if err := logIn("alice"); err != nil {
			t.Errorf("another user: %v", err)
		}
	})
}
