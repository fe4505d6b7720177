package operator

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/audit"
	"github.com/meshd/meshd/server/client"
)

// auditDir is the default directory of a server's audit log.
const auditDir = "/var/lib/meshd/server/audit"

// AuditCommand returns the audit command.
func AuditCommand(a *cli.App) *cobra.Command {
	return cli.Group(&cobra.Command{Use: "audit", Short: "Read and verify the audit log"},
		cli.Reads(auditListCommand(a)), cli.Reads(auditTailCommand(a)), cli.Reads(auditVerifyCommand(a)))
}

// auditFlags holds the flags that filter audit records.
type auditFlags struct {
	client.AuditQuery
	since string
}

func (f *auditFlags) define(c *cobra.Command, limit int) {
	c.Flags().StringVar(&f.Who, "who", "", `filter by caller: an ID such as "token:9f3a66f01b77c2d4", a token's description, or an actor`)
	c.Flags().StringVar(&f.Kind, "kind", "", "filter by resource kind, such as intention, node, token or snapshot")
	c.Flags().StringVar(&f.Outcome, "outcome", "", "filter by outcome: allowed, denied or failed")
	c.Flags().StringVar(&f.RequestID, "request", "", "filter by the request ID that was returned to the caller")
	c.Flags().StringVar(&f.Server, "server", "", "read only this server's log")
	c.Flags().StringVar(&f.since, "since", "", "show records newer than a duration (24h, 7d) or a time (2026-11-22T02:47:00Z)")
	c.Flags().IntVar(&f.Limit, "limit", limit, "maximum number of recent records to show")
	_ = c.RegisterFlagCompletionFunc("outcome", cobra.FixedCompletions([]string{"allowed", "denied", "failed"}, cobra.ShellCompDirectiveNoFileComp)) // the flag was just defined
}

// query returns an API client and the query that the flags describe.
func (f *auditFlags) query(a *cli.App) (*client.Client, client.AuditQuery, error) {
	q := f.AuditQuery
	err := a.CheckFormat()
	if err != nil {
		return nil, q, err
	}
	if q.Since, err = cli.ParseSince(f.since, time.Now()); err != nil {
		return nil, q, err
	}
	if q.Limit < 1 || q.Limit > client.MaxAudit {
		return nil, q, cli.Usage("invalid --limit %d: must be between 1 and %d", q.Limit, client.MaxAudit)
	}
	api, err := a.Client()
	return api, q, err
}

func auditListCommand(a *cli.App) *cobra.Command {
	var f auditFlags
	c := &cobra.Command{
		Use: "list", Short: "List audit records, oldest first", Args: cli.NoArgs,
		Long: `List the most recent audit records from all servers. The servers record every
change, every denied request and every read of secret data. Requires the
audit:read permission.

ACTOR is the user behind sudo on a server, or a pipeline's user and commit. A value
that only the client reported is marked as claimed.`,
		Example: "  meshctl audit list --since 24h --kind intention\n  meshctl audit list --outcome denied -o json",
		RunE: func(cmd *cobra.Command, _ []string) error {
			api, q, err := f.query(a)
			if err != nil {
				return err
			}
			answer, err := api.Audit(cmd.Context(), q)
			if err != nil {
				return err
			}
			noteSilent(a, answer)
			t := cli.Table{Columns: auditColumns(a), Wide: auditWide}
			for i := range answer.Records {
				t.Add(auditName(&answer.Records[i]), auditRow(&answer.Records[i], a.Format == "csv")...)
			}
			return a.Show(t, answer.Records)
		},
	}
	f.define(c, 100)
	return c
}

func noteSilent(a *cli.App, answer client.AuditLog) {
	for _, server := range answer.Silent {
		a.Note("skipped unreachable server %s", server)
	}
}

func auditTailCommand(a *cli.App) *cobra.Command {
	var f auditFlags
	var follow bool
	c := &cobra.Command{
		Use: "tail", Short: "Show the latest audit records, or follow new ones", Args: cli.NoArgs,
		Example: "  meshctl audit tail\n  meshctl audit tail -f --outcome denied",
		RunE: func(cmd *cobra.Command, _ []string) error {
			api, q, err := f.query(a)
			if err != nil {
				return err
			}
			out := auditStream{
				Stream: cli.Stream{App: a, Columns: auditColumns(a), Wide: auditWide, Widths: []int{19, 16, 16, 40, 16, 8, 16, 8, 4, 15, 30}},
				newest: map[string]uint64{},
			}
			if follow {
				return out.follow(cmd.Context(), api, q)
			}
			answer, err := api.Audit(cmd.Context(), q)
			if err != nil {
				return err
			}
			return out.print(answer)
		},
	}
	f.define(c, 20)
	c.Flags().BoolVarP(&follow, "follow", "f", false, "keep printing new records until interrupted")
	return c
}

// auditStream prints records as they arrive, skipping duplicates.
type auditStream struct {
	cli.Stream

	newest map[string]uint64 // last sequence number printed, by server
}

// follow prints records until the command is interrupted. If the connection breaks, it resumes where it left off.
func (s *auditStream) follow(ctx context.Context, api *client.Client, q client.AuditQuery) error {
	return s.Reconnect(ctx, func(up func() bool) error {
		for answer, err := range api.FollowAudit(ctx, q) {
			if err != nil {
				return err
			}
			up()
			if err := s.print(answer); err != nil {
				return err
			}
			if n := len(answer.Records); n > 0 {
				q.Since, q.Limit = answer.Records[n-1].Time.Add(-time.Minute), client.MaxAudit
			}
		}
		return nil
	})
}

func (s *auditStream) print(answer client.AuditLog) error {
	noteSilent(s.App, answer)
	if err := s.PrintHeader(); err != nil {
		return err
	}
	for i := range answer.Records {
		r := &answer.Records[i]
		if r.Seq <= s.newest[r.Server] {
			continue
		}
		s.newest[r.Server] = r.Seq
		if err := s.Print(auditName(r), auditRow(r, s.Format == "csv"), r); err != nil {
			return err
		}
	}
	return nil
}

// auditColumns returns the columns of auditRow. CSV keeps verified and claimed values in separate columns, at the end.
func auditColumns(a *cli.App) []string {
	columns := []string{"TIME", "WHO", "WHAT", "OUTCOME", "REVISION", "REQUEST", "SERVER", "SEQ", "REMOTE", "ROUTE"}
	if a.Format == "csv" {
		return append(columns, "ACTOR", "COMMIT", "CLAIMED ACTOR", "CLAIMED COMMIT")
	}

	return slices.Insert(columns, actorColumn, "ACTOR")
}

// actorColumn is the index of ACTOR in a table.
const actorColumn = 2

// auditWide is the index of the first column that only -o wide shows.
const auditWide = 7

func auditName(r *client.AuditRecord) string { return r.Server + "/" + strconv.FormatUint(r.Seq, 10) }

// auditCaller returns the caller's display name. A token's creator chooses its title, so a title must not be able to
// impersonate a user, a pipeline or the admin socket.
func auditCaller(r *client.AuditRecord) string {
	switch {
	case r.Title == "", strings.HasPrefix(r.Who, "user:"):
		return r.Who
	case strings.HasPrefix(r.Who, "pipeline:"):
		return r.Who + " (" + r.Title + ")"
	case strings.HasPrefix(r.Who, "local:"):
		return r.Title
	case strings.Contains(r.Title, "user:"), strings.Contains(r.Title, "pipeline:"), strings.Contains(r.Title, acl.LocalTitle):
		return r.Who
	default:
		return r.Title
	}
}

// auditRow formats a record as a table row. With exact set, as for CSV, it uses full timestamps and the caller's ID instead of a title.
func auditRow(r *client.AuditRecord, exact bool) []string {
	at := r.Time.Local().Format(time.DateTime)
	if exact {
		at = r.Time.UTC().Format(time.RFC3339Nano)
	}
	who, outcome, revision, route := r.Who, r.Outcome, "", ""
	if !exact {
		who = auditCaller(r)
	}
	if r.Code != "" {
		outcome += ": " + string(r.Code)
	}
	if r.Revision > 0 {
		revision = strconv.FormatUint(r.Revision, 10)
	}
	if r.Method != "" {
		route = r.Method + " " + r.Route
	}
	row := []string{
		at, who, auditWhat(r), outcome, revision, r.RequestID,
		r.Server, strconv.FormatUint(r.Seq, 10), r.Remote, route,
	}
	if exact {
		return append(row, r.Actor, r.Commit, r.Claimed.Actor, r.Claimed.Commit)
	}
	return slices.Insert(row, actorColumn, auditActor(r))
}

// auditActor describes the person and the commit behind a record. Claims come last, so that their text can't pass for verified.
func auditActor(r *client.AuditRecord) string {
	describe := func(actor, commit string) string {
		if commit == "" {
			return actor
		}

		return strings.TrimSpace(fmt.Sprintf("%s @%.8s", actor, commit))
	}

	text := describe(r.Actor, r.Commit)
	if claimed := describe(r.Claimed.Actor, r.Claimed.Commit); claimed != "" {
		text += " (claimed: " + claimed + ")"
	}

	return strings.TrimSpace(text)
}

// auditWhat describes the action in a record.
func auditWhat(r *client.AuditRecord) string {
	if r.Event != client.AuditRequest {
		text := "log " + string(r.Event)
		if r.Count > 0 {
			text += " " + strconv.FormatUint(r.Count, 10)
		}
		if r.Detail != "" {
			text += " (" + r.Detail + ")"
		}
		return text
	}
	if len(r.Changes) > 0 {
		c := r.Changes[0]
		text := string(c.Kind) + " " + c.Name + " " + c.Change
		if more := len(r.Changes) - 1 + r.Omitted; more > 0 {
			text += fmt.Sprintf(" and %d more", more)
		}
		if r.Detail != "" {
			text += " (" + r.Detail + ")"
		}
		return text
	}
	text := r.Verb + " " + r.Resource
	switch {
	case r.Detail != "":
		return text + " " + r.Name + " (" + r.Detail + ")"
	case r.Name != "" && r.Namespace != "":
		return text + " " + r.Namespace + "/" + r.Name
	case r.Name != "":
		return text + " " + r.Name
	case r.Namespace != "":
		return text + " in " + r.Namespace
	default:
		return text
	}
}

func auditVerifyCommand(a *cli.App) *cobra.Command {
	var keyFile string
	var atLeast uint64
	c := &cobra.Command{
		Use: "verify [DIR|FILE]", Short: "Check a server's audit log for tampering", Args: cobra.MaximumNArgs(1),
		Long: `Verify the hash chain in one server's audit log. The command reads the files
directly, by default from ` + auditDir + `, and needs no running
server. If a line was edited, inserted, moved or removed, it reports the first
such line and exits with code 3.

Without --cluster-key, it cannot detect a chain that was recomputed after an edit.
Truncation leaves no trace in the files, so pass --at-least a sequence number
from another source, such as a second copy of the log or the metric
mesh_server_audit_sequence.

After a key rotation, the key file must also list the retired keys, oldest first.
The last record must be signed with the last key, because an older key may have
leaked.`,
		Example: "  sudo meshctl audit verify --cluster-key /etc/meshd/cluster.key --at-least 10412",
		RunE: func(_ *cobra.Command, args []string) error {
			if err := a.CheckFormat(); err != nil {
				return err
			}
			dir := auditDir
			if len(args) == 1 {
				dir = args[0]
			}
			return verifyAudit(a, dir, keyFile, atLeast)
		},
	}
	c.Flags().StringVar(&keyFile, "cluster-key", "", "cluster key file, used to verify the signature of each record")
	c.Flags().Uint64Var(&atLeast, "at-least", 0, "fail unless the log reaches this sequence number")
	_ = c.MarkFlagFilename("cluster-key") // the flag was just defined
	return c
}

func verifyAudit(a *cli.App, dir, keyFile string, atLeast uint64) error {
	var keys []ca.Secret
	if keyFile != "" {
		cluster, err := ca.ReadClusterKeys(keyFile)
		if err != nil {
			return cli.Usage("--cluster-key: %v", err)
		}
		for _, k := range cluster {
			key, err := audit.Key(k)
			if err != nil {
				return err
			}
			keys = append(keys, key)
		}
	}
	report, err := audit.Verify(dir, keys...)
	switch {
	case errors.Is(err, audit.ErrBroken):
		return cli.Fail(cli.ExitDenied, "%v", err)
	case err != nil:
		return err
	case report.Last < atLeast:
		return cli.Fail(cli.ExitDenied, "%s ends with record %d, but at least %d were expected: the log was truncated, or files are missing", dir, report.Last, atLeast)
	}
	if !a.Human() {
		return a.Show(cli.Table{}, report)
	}
	how := "the hash chain is intact; add --cluster-key FILE to also verify the signatures"
	if report.Signed {
		how = "the hash chain is intact, and each record is signed with the cluster key"
	}
	end := "the log is still open, or its server was killed"
	if report.Closed {
		end = "the server closed the log cleanly"
	}
	if report.Unfinished > 0 {
		end += fmt.Sprintf("; an incomplete record of %d bytes follows", report.Unfinished)
	}
	_, err = fmt.Fprintf(a.Out, "%s: %s\nserver %s, %d files, records %d to %d, %s to %s; %s\n", dir, how, report.Server, report.Files, report.First, report.Last,
		report.From.Local().Format(time.DateTime), report.To.Local().Format(time.DateTime), end)
	return err
}
