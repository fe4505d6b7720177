package meter

import (
	"slices"
	"strings"
)

// Words that APIs conventionally use for requests that wait for an event. The second list is too common in ordinary paths.
var (
	blockingWords = []string{
		"acquire", "await", "blocking", "changes", "dequeue", "listen", "lock", "longpoll", "poll", "polling", "pull", "receive",
		"replicate", "replication", "stream", "streaming", "subscribe", "tail", "wait", "watch",
	}
	blockingParameters = []string{"block", "feed", "follow", "index", "timeout"}
)

// MayBlock reports whether a request's path or query string suggests that it waits for an event. Such an endpoint is fast for as long as
// events are frequent, so its history can't tell a quiet period from a deadlock.
func MayBlock(path, query string) bool {
	return hasWord(path, blockingWords) || hasWord(query, blockingWords) || hasWord(query, blockingParameters)
}

// hasWord reports whether text contains one of the words, delimited by non-letters or by camel case.
func hasWord(text string, words []string) bool {
	for text != "" {
		end := 0
		for end < len(text) && isLetter(text[end]) {
			if end > 0 && text[end] <= 'Z' && text[end-1] >= 'a' {
				break
			}
			end++
		}

		if slices.Contains(words, strings.ToLower(text[:end])) {
			return true
		}

		text = text[max(end, 1):]
	}

	return false
}
