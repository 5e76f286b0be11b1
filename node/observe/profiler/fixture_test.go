//go:build linux

package profiler

import (
	"context"
	"fmt"
	"os"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/node/observe/profiler/sampler"
	profilev1 "trivet/proto/trivet/profile/v1"
	_ "trivet/test/kit/strict"
)

const (
	workerArg = "sampler"
	timeout   = 3 * time.Minute
	// chartCapabilities are those of a node pod, which lack CAP_SYS_RESOURCE and CAP_PERFMON.
	chartCapabilities = "-all,+sys_admin,+net_admin,+sys_ptrace,+dac_override,+dac_read_search,+setuid,+setgid,+kill,+bpf,+net_raw,+lease,+syslog"
)

func TestMain(m *testing.M) {
	if len(os.Args) == 2 && os.Args[1] == workerArg {
		fmt.Fprintln(os.Stderr, sampler.Run(context.Background(), os.NewFile(3, "node")))
		os.Exit(0)
	}
	os.Exit(m.Run())
}

func request(workload string, duration time.Duration) *profilev1.RecordRequest {
	return &profilev1.RecordRequest{Namespace: "shop", Workload: workload, Duration: durationpb.New(duration)}
}

// fold returns one line of the form "command;outer;inner" for each sample, followed by
// " <- caller" if it has one.
func fold(resp *profilev1.RecordResponse) (stacks []string) {
	for _, s := range resp.GetSamples() {
		stack := s.GetCommand()
		for _, id := range s.GetUserStack() {
			stack += ";" + resp.GetFrames()[id]
		}
		if at := s.GetCaller(); at > 0 {
			stack += " <- " + resp.GetFrames()[s.GetUserStack()[at-1]]
		}
		stacks = append(stacks, slices.Repeat([]string{stack}, int(s.GetCount()))...)
	}
	return stacks
}
