//go:build linux

package main

import (
	"regexp"
	"strings"
	"testing"

	"trivet/cmd/trivet/internal/cli/clitest"
	modulev1 "trivet/proto/trivet/module/v1"
)

func TestModuleBuiltins(t *testing.T) {
	fx := clitest.New(t, 1, commands...)
	fx.Manager.Change(func() { fx.Manager.Modules = []*modulev1.Module{{Name: "exits"}} })
	for args, want := range map[string]string{
		"list":              `(?s)exits.*block-latency +Histograms.*tcp-retransmit +Retransmitted`,
		"inspect dns-snoop": `(?s)Such as NXDOMAIN.*port: [^\n]*53[^\n]*The port of DNS servers`,
		"inspect nosuch":    `"nosuch"`,
	} {
		out, stderr, code := fx.Run(strings.Fields("module --context shop-operator " + args)...)
		if (code != 0) != (args == "inspect nosuch") || !regexp.MustCompile(want).MatchString(out+stderr) {
			t.Errorf("module %s: exit %d, want output matching %s:\n%s%s", args, code, want, out, stderr)
		}
	}
}
