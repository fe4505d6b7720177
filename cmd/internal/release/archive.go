package release

// git archive replaces these placeholders (see .gitattributes). cmd/packaging/version.sh also reads them.
const (
	archiveCommit      = "$Format:%H$"
	archiveTime        = "$Format:%ct$"
	archiveDescription = "$Format:%(describe:tags=true,match=v[0-9]*)$"
)
