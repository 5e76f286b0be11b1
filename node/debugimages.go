package node

import (
	"context"
	"io"

	nodedebug "trivet/node/debug"
	"trivet/node/debug/image"
)

// images gives archives to the containerd that tells the node what runs.
type images struct{ image.Loader }

// images returns nil for a node without containerd.
func (d *debugger) images() nodedebug.ImageLoader {
	if d.cfg.Containerd == nil {
		return nil
	}
	return images{image.Loader{Address: d.cfg.Containerd.Address}}
}

// Load implements nodedebug.ImageLoader.
func (i images) Load(ctx context.Context, r io.Reader, o nodedebug.LoadOptions) (nodedebug.LoadResult, error) {
	loaded, err := i.Loader.Load(ctx, r, image.Options{Unpack: o.Unpack})
	var out nodedebug.LoadResult
	for _, l := range loaded.Images {
		out.Images = append(out.Images, l.Name)
	}
	return out, err
}
