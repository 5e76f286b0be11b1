// Command trivet-image builds trivet's container image on any system, and loads it into
// Docker or saves it. It is what "make image" runs. In the root of a checkout:
//
//	go run ./cmd/trivet-image
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"trivet/internal/dockerimage"
	"trivet/internal/errs"
)

// clusterTimeout bounds the wait for a Kubernetes cluster that may no longer exist.
const clusterTimeout = 10 * time.Second

var (
	tag  = flag.String("tag", cmp.Or(os.Getenv("TRIVET_IMAGE"), "trivet:dev"), "the image's `name`; also $TRIVET_IMAGE")
	arch = flag.String("arch", os.Getenv("TRIVET_ARCH"),
		"amd64, arm64, or docker for that of the engine; also $TRIVET_ARCH (default: that of kubectl's nodes, or else docker)")
	output = flag.String("o", "", "save the image in this `file`, which needs no Docker")

	binary   = flag.String("binary", "", "use this Linux binary instead of compiling one")
	version  = flag.String("version", "", "the version of -binary")
	commit   = flag.String("commit", "", "the commit of -binary")
	licenses = flag.String("licenses", "", "comma-separated `files` to put in /licenses")
)

func main() {
	flag.Parse()
	if e := errs.From(run(context.Background())); e != nil {
		fmt.Fprintln(os.Stderr, "Error:", e.Message)
		if e.Hint != "" {
			fmt.Fprintln(os.Stderr, "Hint: ", e.Hint)
		}
		os.Exit(1)
	}
}

func run(ctx context.Context) error {
	if flag.NArg() > 0 {
		return fmt.Errorf("unexpected argument %q", flag.Arg(0))
	}
	image, err := findOrCompile(ctx)
	if err != nil {
		return err
	}
	image.Tag = *tag
	image.Licenses = strings.FieldsFunc(*licenses, func(r rune) bool { return r == ',' })
	if *output != "" {
		f, err := os.Create(*output)
		if err != nil {
			return err
		}
		return errors.Join(image.Save(f), f.Close())
	}
	if _, err := image.Load(ctx); err != nil {
		return err
	}
	fmt.Println("loaded", image.Tag)
	return nil
}

func findOrCompile(ctx context.Context) (dockerimage.Image, error) {
	if *binary != "" {
		return dockerimage.Image{Binary: *binary, Version: *version, Commit: *commit}, nil
	}
	chosen, source, err := chooseArch(ctx, *arch)
	if err != nil {
		return dockerimage.Image{}, err
	}
	fmt.Printf("building %s for linux/%s, the architecture of %s\n", *tag, chosen, source)
	return dockerimage.Compile(ctx, ".", chosen)
}

// chooseArch returns the architecture to build for, and says where it comes from.
func chooseArch(ctx context.Context, choice string) (arch, source string, err error) {
	const override = "; TRIVET_ARCH chooses another"
	switch choice {
	case "amd64", "arm64":
		return choice, "your choice", nil
	case "docker":
		arch, err = dockerimage.EngineArch(ctx)
		return arch, "the Docker engine", err
	case "":
	default:
		return "", "", fmt.Errorf("invalid architecture %q; want amd64, arm64 or docker", choice)
	}
	switch archs := listNodeArchs(ctx); len(archs) {
	case 0:
		arch, err = dockerimage.EngineArch(ctx)
		return arch, "the Docker engine, as kubectl lists no nodes" + override, err
	case 1:
		return archs[0], "the nodes that kubectl lists" + override, nil
	default:
		return "", "", fmt.Errorf("the nodes are %s; build an image for each by setting TRIVET_ARCH", strings.Join(archs, " and "))
	}
}

// listNodeArchs returns the architectures of the current cluster's Linux nodes. It
// returns none without kubectl, a cluster or the permission.
func listNodeArchs(ctx context.Context) []string {
	ctx, cancel := context.WithTimeout(ctx, clusterTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "kubectl", "get", "nodes", "--selector", "kubernetes.io/os=linux",
		"--output", "jsonpath={.items[*].status.nodeInfo.architecture}")
	cmd.WaitDelay = time.Second // a credential plug-in may keep the output open
	out, err := cmd.Output()
	if err != nil {
		return nil
	}
	return slices.Compact(slices.Sorted(strings.FieldsSeq(string(out))))
}
