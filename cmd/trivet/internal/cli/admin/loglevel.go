package admin

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/log/loglevel"
	"trivet/internal/render"
	"trivet/internal/settings"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// levelView is the output form of a log level override.
type levelView struct {
	Scope string     `json:"scope"`
	Level string     `json:"level"`
	Until *time.Time `json:"until,omitempty"`
}

const clusterScope = "cluster"

// levelScope returns the node or agent that a key applies to, or "" for the whole
// cluster.
func levelScope(key string) string {
	return strings.TrimPrefix(strings.TrimPrefix(key, settings.KeyLogLevel), "/")
}

// levelTarget holds the flags that select the scope of an override.
type levelTarget struct{ node, workload string }

func (t *levelTarget) register(cmd *cobra.Command) {
	cmd.Flags().StringVar(&t.node, "node", "", "Apply only to this `node`")
	cmd.Flags().StringVarP(&t.workload, "workload", "w", "", "Apply only to the agents of the workload with this `name`")
	cmd.MarkFlagsMutuallyExclusive("node", "workload")
}

func (t *levelTarget) key(a *cli.App) (string, error) {
	switch {
	case t.node != "":
		return settings.NodeLogLevel(t.node), nil
	case t.workload != "":
		c, err := a.Context()
		return settings.AgentLogLevel(c.Namespace, t.workload), err
	}
	return settings.KeyLogLevel, nil
}

func newLogLevelCmd(a *cli.App) *cobra.Command {
	cmd := cli.Group(&cobra.Command{
		Use:   "loglevel",
		Short: "Override log levels at runtime",
		Long: `Override log levels at runtime.

An override applies to the whole cluster, one node, or the agents of one
workload. It is stored in the cluster state, so it survives restarts and
failovers until it expires or is reset.

Requires the operator role.`,
	})
	cmd.AddCommand(newLevelSetCmd(a), newLevelResetCmd(a), newLevelListCmd(a))
	return cmd
}

func newLevelSetCmd(a *cli.App) *cobra.Command {
	var target levelTarget
	var duration time.Duration
	cmd := &cobra.Command{
		Use:   "set LEVEL",
		Short: "Set the log level: " + strings.Join(loglevel.Names(), ", "),
		Example: `  trivet operator loglevel set debug --for 30m
  trivet operator loglevel set trace --for 5m --node node-1`,
		Args:              cli.OneArg("a LEVEL, such as debug"),
		ValidArgsFunction: cli.CompleteFirstArg(cli.CompleteValues(loglevel.Names()...)),
		RunE: a.WithAPI(func(q cli.Request) error {
			name, _, err := loglevel.Parse(q.Args[0])
			if err != nil {
				return err
			}
			key, err := target.key(a)
			if err != nil {
				return err
			}
			level := settings.LogLevel{Level: name}
			if duration > 0 {
				level.Until = a.Now().Add(duration).UTC()
			}
			raw, err := level.Encode()
			if err != nil {
				return err
			}
			if _, err := q.API.PutConfig(q.Ctx, &operatorv1.PutConfigRequest{Key: key, Value: raw}); err != nil {
				return err
			}
			v := viewLevel(key, level)
			return render.Object(a.Printer(), v, func(w io.Writer) error {
				_, err := fmt.Fprintf(w, "log level for %s set to %s%s\n", render.Clean(v.Scope), v.Level, formatExpiry(v.Until, duration))
				return err
			})
		}),
	}
	target.register(cmd)
	cmd.Flags().DurationVar(&duration, "for", 0, "Restore the configured level after this duration (default: never)")
	return cmd
}

func formatExpiry(until *time.Time, duration time.Duration) string {
	if until == nil {
		return " until reset"
	}
	return fmt.Sprintf(" for %s", duration)
}

func viewLevel(key string, l settings.LogLevel) levelView {
	v := levelView{Scope: levelScope(key), Level: l.Level}
	if v.Scope == "" {
		v.Scope = clusterScope
	}
	if !l.Until.IsZero() {
		v.Until = &l.Until
	}
	return v
}

func newLevelResetCmd(a *cli.App) *cobra.Command {
	var target levelTarget
	cmd := &cobra.Command{
		Use:   "reset",
		Short: "Restore the configured log level",
		Args:  cli.NoArgs,
		RunE: a.WithAPI(func(q cli.Request) error {
			key, err := target.key(a)
			if err != nil {
				return err
			}
			if _, err := q.API.DeleteConfig(q.Ctx, &operatorv1.DeleteConfigRequest{Key: key}); err != nil {
				return err
			}
			v := viewLevel(key, settings.LogLevel{})
			return render.Object(a.Printer(), v, func(w io.Writer) error {
				_, err := fmt.Fprintf(w, "log level for %s reset\n", render.Clean(v.Scope))
				return err
			})
		}),
	}
	target.register(cmd)
	return cmd
}

func newLevelListCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "list",
		Short: "List active log level overrides",
		Args:  cli.NoArgs,
		RunE: a.WithAPI(func(q cli.Request) error {
			keys, revision, err := cli.ListConfigKeys(q)
			if err != nil {
				return err
			}
			keys = slices.DeleteFunc(keys, func(k *operatorv1.ConfigKey) bool { return !settings.IsLogLevel(k.GetKey()) })
			var rows []levelView
			for _, k := range keys {
				r, err := q.API.GetConfig(q.Ctx, &operatorv1.GetConfigRequest{Key: k.GetKey()})
				if err != nil {
					return err
				}
				if l, err := settings.ParseLogLevel(r.GetValue()); err != nil {
					a.Printer().Notef("Warning: ignoring invalid override %s: %s", k.GetKey(), render.Cause(err))
				} else if l.ActiveAt(a.Now()) {
					rows = append(rows, viewLevel(k.GetKey(), l))
				}
			}
			return render.List(a.Printer(), rows, revision, "levels", []render.Column[levelView]{
				{Name: "SCOPE", Value: func(v levelView) string { return v.Scope }},
				{Name: "LEVEL", Value: func(v levelView) string { return v.Level }},
				{Name: "EXPIRES IN", Value: func(v levelView) string {
					if v.Until == nil {
						return "never"
					}
					return v.Until.Sub(a.Now()).Round(time.Second).String()
				}},
			})
		}),
	}
}
