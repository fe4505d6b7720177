package operator

import (
	"cmp"
	"context"
	"slices"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
)

// This file predicts dry runs for servers up to 0.4.0, which have no dry-run routes. Scripts depend on its exit codes and JSON.

func legacyRotateKey(ctx context.Context, a *cli.App, api *client.Client, req client.RotateKeyRequest, keys client.ClusterKeys) error {
	if err := cli.Require(ctx, api, cli.WriteTo(acl.Operator, "")); err != nil {
		return err
	}
	if keys.Active == req.Key {
		return cli.ShowLegacyDryRun(a)
	}
	for _, s := range keys.Servers {
		switch {
		case !s.Responded && !slices.Contains(req.SkipServers, s.Name):
			return cli.Fail(cli.ExitConflict, "server %s is not responding: %s", s.Name, s.Problem)
		case s.Responded && !slices.Contains(s.New, req.Key):
			return cli.Fail(cli.ExitConflict, "server %s does not have the new key %s", s.Name, req.Key)
		}
	}
	return cli.ShowLegacyDryRun(a, cli.Change{Kind: "key", Name: req.Key, Change: "activated"}, cli.Change{Kind: "key", Name: keys.Active, Change: "retired"})
}

// operatorMembers checks the permission to change the cluster, and returns its members.
func operatorMembers(ctx context.Context, api *client.Client) ([]client.Member, error) {
	if err := cli.Require(ctx, api, cli.WriteTo(acl.Operator, "")); err != nil {
		return nil, err
	}
	found, err := api.Members(ctx)
	return found.Members, err
}

func findMember(members []client.Member, name string) (client.Member, error) {
	if i := slices.IndexFunc(members, func(m client.Member) bool { return m.Name == name || m.ID == name }); i >= 0 {
		return members[i], nil
	}
	return client.Member{}, cli.Fail(cli.ExitNotFound, "server %s is not a member of the cluster", name)
}

func legacyMigrate(ctx context.Context, a *cli.App, api *client.Client, to string) error {
	members, err := operatorMembers(ctx, api)
	if err != nil {
		return err
	}
	from := "raft"
	for _, m := range members {
		if problem := failure(m); problem != "" {
			return cli.Fail(cli.ExitConflict, "cannot migrate: server %s %s", m.Name, problem)
		}
		from = cmp.Or(m.Store, from)
	}
	if from == to {
		return cli.ShowLegacyDryRun(a)
	}
	return cli.ShowLegacyDryRun(a, cli.Change{Kind: "store", Name: from, Change: "migrated", Detail: "the state would move to " + to + "; a dry run does not check that store or its configuration"})
}

func legacyTransfer(ctx context.Context, a *cli.App, api *client.Client, name string) error {
	members, err := operatorMembers(ctx, api)
	if err != nil {
		return err
	}
	if withoutRaft(a, members) || leads(members, name) {
		return cli.ShowLegacyDryRun(a)
	}
	if name != "" {
		if _, err := findMember(members, name); err != nil {
			return err
		}
	}
	if !slices.ContainsFunc(members, func(m client.Member) bool {
		return (name == "" || m.Name == name || m.ID == name) && m.Voter && !m.Leader && failure(m) == ""
	}) {
		return cli.Fail(cli.ExitConflict, "cannot transfer leadership: the new leader must be another healthy voter")
	}
	return cli.ShowLegacyDryRun(a, cli.Change{Kind: "leadership", Change: "transferred", Detail: "to " + cmp.Or(name, "the most up-to-date server")})
}

func legacyRemoveServer(ctx context.Context, a *cli.App, api *client.Client, name string) error {
	members, err := operatorMembers(ctx, api)
	if err != nil {
		return err
	}
	if withoutRaft(a, members) {
		return cli.ShowLegacyDryRun(a)
	}
	gone, err := findMember(members, name)
	if err != nil {
		return err
	}
	rest := slices.DeleteFunc(members, func(m client.Member) bool { return m.ID == gone.ID })
	healthy := slices.DeleteFunc(slices.Clone(rest), func(m client.Member) bool { return failure(m) != "" })
	if voters(healthy) <= voters(rest)/2 {
		return cli.Fail(cli.ExitConflict, "cannot remove %s: the remaining servers would have no quorum", gone.Name)
	}
	return cli.ShowLegacyDryRun(a, cli.Change{Kind: "member", Name: gone.Name, Change: "removed", Detail: "it could not rejoin with its existing data"})
}
