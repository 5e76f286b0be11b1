package intercept

import (
	"cmp"
	"fmt"
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/local/session/project"
)

// mayHavePort reports whether a destination may be HOST:PORT, whose name is put into the hosts file.
func mayHavePort(destination string) bool {
	_, addrErr := netip.ParseAddr(destination)
	_, prefixErr := netip.ParsePrefix(destination)
	isSubnet := (addrErr == nil || prefixErr == nil) && !strings.Contains(destination, ",")
	return strings.Contains(destination, ":") && !isSubnet
}

// listSensitive returns the settings of file that need the user's trust.
func listSensitive(file *project.File, root *cobra.Command) []string {
	return file.ListSensitive(projectFlags(root), func(flag, value string) bool {
		takesName := flag == "also-proxy" && mayHavePort(value)
		return takesName || (flag == "address" && !isLoopback(value))
	})
}

// checkTrust refuses a file with sensitive settings that the user has not accepted.
func checkTrust(a *cli.App, file *project.File, root *cobra.Command) error {
	sensitive := listSensitive(file, root)
	if len(sensitive) == 0 {
		return nil
	}
	problem := "has settings that need your trust"
	if dir, err := a.StateDir(); err == nil { // without one, nothing is trusted
		switch trust := project.TrustOf(dir, file.Path); {
		case trust.Covers(sensitive):
			return nil
		case trust.Exists():
			problem = "has changed since you trusted it"
		}
	}
	command := "trivet project trust"
	if nearest, _ := findProject(); nearest != file.Path {
		command += " " + file.Path
	}
	return render.Usagef("%s %s", file.Path, problem).WithMeta(render.DetailKey, strings.Join(sensitive, "\n")).
		WithHint("they can run code on this machine or expose its data; to accept them, run: %s", command)
}

// findProject returns the path of the nearest project file, or "".
func findProject() (string, error) {
	dir, err := os.Getwd()
	if err != nil {
		return "", err
	}
	return project.Find(dir)
}

// NewProjectCommand returns the "trivet project" command.
func NewProjectCommand(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{Use: "project", Short: "Trust the settings of a trivet.yaml"}
	cmd.AddCommand(&cobra.Command{
		Use:   "trust [FILE]",
		Short: "Accept the sensitive settings of a project file",
		Long: `Accept the sensitive settings of FILE, or of the nearest trivet.yaml, and print
them. These settings, such as allow-env and volume, can run code on this machine
or expose its data.

Trust applies to you, to the file's path and to those settings. It must be given
again when they change. The command asks no question, so it also works in CI.`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error { return grantTrust(a, cmd.Root(), args) },
	}, &cobra.Command{
		Use:   "untrust [FILE]",
		Short: "Withdraw your trust in a project file",
		Args:  cobra.MaximumNArgs(1),
		RunE: func(_ *cobra.Command, args []string) error {
			path, trust, err := selectTrust(a, args)
			if err != nil {
				return err
			}
			if err := trust.Revoke(); err != nil {
				return err
			}
			return printTrust(a, trustView{Path: path}, "is not trusted")
		},
	})
	return cmd
}

// selectTrust returns the absolute path and the record of the file in args, or else of the nearest.
func selectTrust(a *cli.App, args []string) (path string, _ project.Trust, err error) {
	if len(args) > 0 {
		path, err = filepath.Abs(args[0])
	} else if path, err = findProject(); err == nil && path == "" {
		err = errs.Errorf(codes.NotFound, "there is no %s in this directory or above it", project.FileName).WithHint("name the file")
	}
	dir, dirErr := a.StateDir()
	return path, project.TrustOf(dir, path), cmp.Or(err, dirErr)
}

func grantTrust(a *cli.App, root *cobra.Command, args []string) error {
	path, trust, err := selectTrust(a, args)
	if err != nil {
		return err
	}
	file, err := (&Options{project: path}).openProject(a)
	if err != nil {
		return err
	}
	if err := checkKeys(file, root); err != nil {
		return err
	}
	v := trustView{Path: path, Trusted: listSensitive(file, root)}
	if len(v.Trusted) == 0 {
		return printTrust(a, v, "has no settings that need your trust")
	}
	if err := trust.Grant(v.Trusted); err != nil {
		return err
	}
	return printTrust(a, v, "is trusted with these settings:")
}

type trustView struct {
	Path    string   `json:"path"`
	Trusted []string `json:"trusted,omitempty"`
}

func printTrust(a *cli.App, v trustView, state string) error {
	return render.Object(a.Printer(), v, func(w io.Writer) error {
		_, err := fmt.Fprintln(w, strings.Join(append([]string{render.Clean(v.Path) + " " + state}, render.Map(v.Trusted, render.Clean)...), "\n  "))
		return err
	})
}
