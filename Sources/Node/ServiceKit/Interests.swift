import Engine
import Gossip

/// The changes and occurrences that a service follows. It sleeps through all others.
///
/// Every service also gets `Change.everything`, and the rare occurrences that concern the whole node, such as a change
/// of the members. The core adds the interests of the service's reconcilers. Events are not listed here, because
/// `Service.followedEvents` can change at run time.
package struct Interests: Sendable {
    /// For these kinds, `apply` gets `Change.document`, and `notice` gets `Occurrence.stored`.
    package var documents: [DocumentKind]
    package var occurrences: [Occurrence.Group]
    /// The types of the frames that `notice` gets.
    package var frames: [Frame.FrameType]

    package init(documents: [DocumentKind] = [], occurrences: [Occurrence.Group] = [], frames: [Frame.FrameType] = []) {
        (self.documents, self.occurrences, self.frames) = (documents, occurrences, frames)
    }

    package mutating func formUnion(_ other: Interests) {
        documents += other.documents
        occurrences += other.occurrences
        frames += other.frames
    }
}

extension Occurrence {
    /// Related occurrences, which a service follows together. `Occurrence.audience` lists the members of each group.
    package enum Group: Int, CaseIterable, Sendable {
        /// A waiting request ends early.
        case requests
        /// Clients connect and disconnect, at any node.
        case sessions
        /// A session's output has drained, overflowed or fallen behind.
        case output
        /// Events are evicted or deleted, or the archive has a result.
        case history
        case blobs
        case liveEvents
        /// A request that waits for peers can continue.
        case peers
    }

    /// The services that get an occurrence.
    package enum Audience {
        case everyone
        case group(Group)
        case document(DocumentKind)
        case frame(Frame.FrameType)
    }

    package var audience: Audience {
        switch self {
        case .abandoned, .closing, .withdrawn: .group(.requests)
        case .opened, .closed, .departed, .presenceChanged, .consumersChanged: .group(.sessions)
        case .emptied, .overran, .resuming: .group(.output)
        case .evictionDue, .eventsDeleted, .eventsDropped, .backlogRead, .backlogsDropped: .group(.history)
        case .archiveSearched, .archiveConfirmed, .historyCopied, .peerArchivesChanged: .group(.history)
        case .blobs: .group(.blobs)
        case .peerResponded: .group(.peers)
        case .stored(let kind, _), .creationStored(let kind, _): .document(kind)
        case .frame(let type, _, _): .frame(type)
        case .liveEvent: .group(.liveEvents)
        case .eventsSkipped, .clockCorrected: .everyone
        case .linked, .unlinked, .membersChanged, .keysChanged, .upgraded, .caughtUp, .leaving, .stopping: .everyone
        }
    }
}
