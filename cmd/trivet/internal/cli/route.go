package cli

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"trivet/client"
	"trivet/internal/output/render"
)

// AddRouteFlag defines --via on cmd and sets route to its default.
func AddRouteFlag(cmd *cobra.Command, route *client.Route) {
	*route = client.RouteAuto
	cmd.Flags().Var((*routeValue)(route), "via", "Network `path` to the nodes: auto, direct, or relay (through a server)")
	CompleteFlag(cmd, "via", CompleteValues(routeNames...))
}

var routeNames = render.Map(client.Routes(), func(r client.Route) string { return string(r) })

// routeValue implements pflag.Value.
type routeValue client.Route

func (r *routeValue) String() string { return string(*r) }
func (*routeValue) Type() string     { return "string" }

func (r *routeValue) Set(name string) error {
	if !slices.Contains(routeNames, name) {
		return fmt.Errorf("must be one of %s", strings.Join(routeNames, ", "))
	}
	*r = routeValue(name)
	return nil
}
