package cli

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"trivet/client"
)

// AddRouteFlag defines --via on cmd and sets route to its default.
func AddRouteFlag(cmd *cobra.Command, route *client.Route) {
	*route = client.RouteAuto
	cmd.Flags().Var((*routeValue)(route), "via", "Network `path` to the nodes: auto, direct, or relay (through a server)")
	CompleteFlag(cmd, "via", CompleteValues(routeNames...))
}

var routeNames = []string{string(client.RouteAuto), string(client.RouteDirect), string(client.RouteRelay)}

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
