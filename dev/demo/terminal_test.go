//go:build linux

package demo

import (
	"errors"
	"testing"

	_ "trivet/test/kit/strict"
)

func TestStepChecksItsResult(t *testing.T) {
	failure := errors.New("exit status 1")
	for name, tc := range map[string]struct {
		step step
		exit error
		ok   bool
	}{
		"right output":       {step: step{want: `one.*two`, show: `one`}, ok: true},
		"wrong output":       {step: step{want: `three`}},
		"unexpected failure": {step: step{want: `one`}, exit: failure},
		"expected failure":   {step: step{want: `one`, fails: true}, exit: failure, ok: true},
		"another failure":    {step: step{want: `three`, fails: true}, exit: failure},
		"unexpected success": {step: step{want: `one`, fails: true}},
	} {
		if err := tc.step.check("one\ntwo\n", tc.exit); (err == nil) != tc.ok {
			t.Errorf("%s: check() = %v", name, err)
		}
	}
}
