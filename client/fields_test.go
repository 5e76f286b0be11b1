package client

import (
	"testing"

	sessionv1 "trivet/proto/trivet/session/v1"
	"trivet/test/kit/fieldtest"
)

func TestInterceptFieldsReachTheRequest(t *testing.T) {
	fieldtest.Conversion[InterceptSpec, sessionv1.CreateInterceptRequest]{
		Convert: func(in *InterceptSpec) (*sessionv1.CreateInterceptRequest, error) {
			local, err := in.resolveTarget(t.Context())
			return in.request("session", local.Addr()), err
		},
		Samples: []func(*InterceptSpec){
			func(in *InterceptSpec) { in.LocalHost = "127.0.0.2" },
			func(in *InterceptSpec) { in.LocalHost, in.Catch = "", nil }, // a catch implies Wiretap
		},
		Unused: []string{"Hold", "Starting", "Dial", "Catch.Limit", "Catch.Paced"}, // the client acts on these itself
	}.Check(t)
}
