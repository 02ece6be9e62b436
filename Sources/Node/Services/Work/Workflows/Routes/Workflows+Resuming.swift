import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Ends pauses: that of a client, that of a restore, and those on a bug (`BugPause`).
extension Workflows {
    /// Like a list, these requests wait until the index has all earlier writes.
    private static let resumes = RequestTraits(.write, isList: true, frees: true)

    static let resumeRoutes: [Route<Self>] = [
        Route(
            .post, "/api/executions/{id}/resume", "Resume a paused execution",
            about:
                "Descendants that a bug or a restore has paused are resumed too, but `accept` does not apply to them.",
            tag: tag,
            needs: [.start()], traits: resumes, statuses: [404: unknown, 409: "The execution has ended."],
            audit: .byHandler(["mismatch.accepted"])
        ) { (service: inout Self, request: ResumeCommand.Resume, tx) in
            try ResumeCommand.resume(request, &service.executions, &tx)
        },
        Route(
            .post, "/api/workflows/{name}/resume",
            "Resume the executions of a workflow that a bug or a restore has paused",
            about: "It skips those that the caller may not resume. Repeat it with `cursor` until that is null.",
            tag: tag,
            needs: [.start("{name}")], traits: resumes, statuses: [404: unknown],
            audit: .byHandler(["mismatch.accepted"])
        ) { (service: inout Self, request: ResumeCommand.ResumeAll, tx) in
            try ResumeCommand.resume(all: request, &service.executions, &tx)
        },
    ]
}
