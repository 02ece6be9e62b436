import CLISupport
import Engine
import Gossip
import NodeCore
import Transport

/// Keeps data off the disk until its key is there.
///
/// A core encrypts with a new key at once, but `Effect.keys` waits for the next commit. A crash between the two, or a
/// failure to write the file `keys`, would leave records that no key opens.
struct KeyBarrier {
    enum Job {
        case disk(DiskJob)
        case archive(ArchiveJob)
    }

    /// The keys of the last successful save.
    var saved: (ring: KeyRing, sealing: ClusterKey.ID)?
    /// The jobs since a save has failed; nil while there is no failure. A core awaits their results, which limits their number.
    var held: [(job: Job, instance: Instance)]?
}

extension Shell {
    /// Passes a job to its thread, once the current keys are saved.
    func submit(_ job: KeyBarrier.Job, of instance: Instance) {
        if keyBarrier.held == nil { saveKeys() }
        switch job {
        case .disk(.probeSpace): instance.store?.add(.probeSpace)
        case _ where keyBarrier.held != nil: keyBarrier.held?.append((job, instance))
        case .disk(let job): instance.store?.add(job)
        case .archive(let job): instance.store?.archive?.add(job)
        }
    }

    /// Saves the core's keys if they have changed, and then lets blobs and held jobs use them.
    func saveKeys() {
        guard let secrets = own.core.engine.kernel.cluster.secrets, secrets.trial == nil,
            keyBarrier.saved?.ring != secrets.ring || keyBarrier.saved?.sealing != secrets.sealing
        else { return }
        do throws(Problem) { try KeyStore(directory: directory).save(secrets) } catch {
            guard keyBarrier.held == nil else { return }
            keyBarrier.held = []
            return log(.error, "cannot store the cluster's new keys, so all writes wait until that succeeds: \(error)")
        }
        keyBarrier.saved = (secrets.ring, secrets.sealing)
        own.blobs.store.secrets = secrets
        for (realm, tenant) in tenants.instances {
            tenant.blobs.store.secrets = TenantDirectories.secrets(of: realm, from: secrets)
        }
        for (job, instance) in keyBarrier.held.take() ?? [] { submit(job, of: instance) }
    }
}
