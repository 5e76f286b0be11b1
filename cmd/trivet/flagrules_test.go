package main

import (
	"strings"
	"testing"

	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/cmd/trivet/internal/cmdtree"
	"trivet/internal/output/render"
)

func TestFlagsTakeEffectOrAreRefused(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, cmdtree.Commands...)
	for args, want := range map[string]string{
		"module deploy open-snoop -A -n shop":       "cannot be combined",
		"-n shop module delete open-snoop":          "--namespace does not apply to trivet module delete",
		"debug logs --node a -n shop":               "--namespace does not apply",
		"admin identity deny client/bob -n shop":    "--namespace does not apply",
		"doctor -n trivet":                          "--manager-namespace",
		"list --manager-namespace staging":          "does not apply to context",
		"sql SELECT --namespace=":                   "the value is empty",
		"admin token create --role client --name=":  "the value is empty",
		"replay bug.har --to=":                      "the value is empty",
		"replay bug.har --diff --baseline=":         "the value is empty",
		"catch web --save=":                         "the value is empty",
		"list --context=":                           "the value is empty",
		"admin token create --role client --ttl 0":  "more than 0",
		"admin token create --role client --uses 0": "more than 0",
		"admin identity deny k8s:*@example.com":     "not one identity",
		"admin identity deny k8s:ann,k8s:bob":       "not one identity",
		"module watch open-snoop -w a -w b":         "takes one value, and already has a",
		"admin token create --role client --ttl 1x": "want a duration",
		"admin set nodes/expire-after 1d --for 1d":  "applies only to log levels",
	} {
		if _, stderr, code := fx.Run(strings.Fields(args)...); code != render.ExitUsage || !strings.Contains(stderr, want) {
			t.Errorf("%s: exit %d, %s; want %q", args, code, stderr, want)
		}
	}
}
