//! Background checks of the files in a real data directory. See `docs/internals/disk-faults.md`.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::admission::TrafficClass;

use crate::context::env::run_blocking;
use crate::replica::LocalNode;

impl LocalNode {
    /// Verifies the checksums of the engine's files now, and then once per `interval`. Zero disables
    /// that. A scrub of the rows cannot detect a valid block in the wrong place.
    pub(crate) async fn scrub_engine_files(self: Arc<Self>, interval: Duration) {
        let mut below = u64::MAX;
        while !interval.is_zero() {
            self.admission.wait_until_admitted(TrafficClass::AntiEntropy).await;
            let store = Arc::clone(&self.store);
            let verified = run_blocking(&*self.env, move || store.verify_engine_file(below)).await;
            let pause = match verified {
                Ok(Some(file)) => {
                    below = file.number;
                    let rate = self.live.anti_entropy_read_bytes_per_second.get().max(1);
                    Duration::from_millis(file.bytes.saturating_mul(1000) / rate)
                }
                Ok(None) => {
                    below = u64::MAX;
                    interval
                }
                Err(error) => return self.health.mark_failed(error.to_string()),
            };
            self.env.sleep_until(self.env.now() + pause).await;
        }
    }
}
