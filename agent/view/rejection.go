package view

import (
	"context"
	"slices"
	"strings"

	"google.golang.org/grpc/metadata"

	"github.com/meshd/meshd/server/meshpb"
)

// withServices adds meshpb.ServicesHeader to the context of a Sync call.
func (v *View) withServices(ctx context.Context) context.Context {
	if v.cfg.Services == nil {
		return ctx
	}

	var names []string
	for _, definition := range v.cfg.Services() {
		names = append(names, definition.Ref().String())
	}

	slices.Sort(names)

	header := strings.Join(slices.Compact(names), ",")
	if len(header) > meshpb.MaxServicesHeader {
		return ctx
	}

	return metadata.AppendToOutgoingContext(ctx, meshpb.ServicesHeader, header)
}

// reportVerdict calls Config.Cloned if a server's first response shows whether this host is a clone.
func (v *View) reportVerdict(err error) {
	reason, _ := meshpb.ReasonOf(err)

	if v.cfg.Cloned != nil && (err == nil || reason == meshpb.ReasonNodeCloned) {
		v.cfg.Cloned(err != nil)
	}
}
