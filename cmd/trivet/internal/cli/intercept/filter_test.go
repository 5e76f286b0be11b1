package intercept

import (
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"trivet/client"
	"trivet/internal/render"
)

func TestFilterFlags(t *testing.T) {
	for args, want := range map[string]string{
		"--header X-User=a+b@c.d":             "x-user=a+b@c.d",
		"--header a:b=c --header d=^e.*":      "a=b=c, d~^e.*",
		"--key k --method put --route /api/*": "key=k, method=PUT, path=/api/*",
		"--header a=":                         "must be 'NAME: VALUE'",
		"-H a:_b -X get":                      "a=b, method=GET",
		"--route get_/order/{id}.json":        `method=GET, path~^/order/[^/]+\.json$`,
		"--route /a/{id}/... --route /b/...":  "path~^/a/[^/]+/.*$ or path=/b/*",
		"--route GET_/a --route POST_/b":      "the same methods",
		"--route GET_/a -X POST":              "the same methods",
		"--header a=1 --header A=2":           "is repeated",
		"--key=":                              "must not be empty",
		"--route=":                            "missing /",
		"--method=":                           "missing text",
	} {
		var o filterOptions
		flags := pflag.NewFlagSet("", pflag.PanicOnError)
		o.addFlags(flags)
		_ = flags.Parse(render.Map(strings.Fields(args), strings.NewReplacer("_", " ").Replace))
		spec := client.InterceptSpec{Name: "a", Workload: "a", LocalPort: 1}
		err := o.apply(&spec)
		if err == nil {
			err = spec.Validate()
		}
		if (err == nil && spec.Filter.String() != want) || (err != nil && !strings.Contains(err.Error(), want)) {
			t.Errorf("%s: filter %q, %v; want %q", args, spec.Filter, err, want)
		}
	}
}
