// This file lets a built-in module keep its settings when it is deployed again.

package module

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/pflag"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/modules"
	modulev1 "trivet/proto/trivet/module/v1"
)

// clearableLabels takes the empty text for an empty map, which differs from the nil of an absent flag.
type clearableLabels struct {
	pflag.Value
	labels *map[string]string
}

func (v clearableLabels) Set(text string) error {
	if text == "" {
		*v.labels = map[string]string{}
		return nil
	}
	return v.Value.Set(text)
}

// keepSettings gives loader and req the parameters and nodes that the built-in module of req has in the
// cluster, apart from those that the user has set. A parameter may be what keeps secrets out of the rows.
func keepSettings(ctx context.Context, a *cli.App, api modulesAPI, loader *Loader, req *modulev1.DeployRequest) error {
	res, err := api.Get(ctx, &modulev1.GetRequest{Name: req.GetName()})
	digest := res.GetModule().GetDigest()
	if errs.Code(err) == codes.NotFound || (err == nil && digest == "") {
		return nil
	} else if err != nil {
		return err
	}
	kept, err := loader.keepParams(ctx, api, req.GetName(), digest)
	if err != nil {
		return err
	}
	if req.Selector == nil {
		req.Selector = res.GetModule().GetSelector()
		for _, key := range slices.Sorted(maps.Keys(req.GetSelector())) {
			kept = append(kept, "--on "+errs.ShellQuote(key+"="+req.GetSelector()[key]))
		}
	}
	if kept != nil {
		a.Printer().Notef("%s keeps %s", req.GetName(), strings.Join(kept, " "))
	}
	return nil
}

// keepParams adds to l the parameters of a built-in module's stored bundle, and returns their flags.
func (l *Loader) keepParams(ctx context.Context, api modulesAPI, module, digest string) (flags []string, _ error) {
	// The same command must be able to upload a bundle that the servers have lost.
	if _, raw, err := l.Load(ctx, module); err == nil && modbundle.DigestOf(raw).String() == digest {
		return nil, nil
	}
	raw, _, err := modbundle.Receive(ctx, api, &modulev1.PullRequest{Digest: digest})
	if err != nil {
		return nil, errs.Errorf(errs.Code(err), "read the parameters of %s: %w", module, err).
			WithHint("if its bundle is lost, repeat the flags with which it was deployed, or delete it with --force")
	}
	stored, err := modbundle.Open(raw)
	builtin, builtinErr := modules.Bundle(module)
	if err := cmp.Or(err, builtinErr); err != nil {
		return nil, err
	}
	for _, name := range slices.Sorted(maps.Keys(stored.Manifest.Params)) {
		value := stored.Manifest.Params[name]
		isSet := slices.ContainsFunc(l.params, func(pair string) bool { return strings.HasPrefix(pair, name+"=") })
		if !isSet && value != builtin.Manifest.Params[name] {
			pair := name + "=" + string(value)
			l.params, flags = append(l.params, pair), append(flags, "--param "+errs.ShellQuote(pair))
		}
	}
	return flags, nil
}
