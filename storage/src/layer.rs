//! Stores on top of others.

/// The methods of a [`Store`](crate::Store) that a layer over another store passes on: all but those that write.
///
/// `impl Store for Layer { passes_on!(layer => layer.inner); … }` has the layer's own `write` and `change_file` behind it.
#[macro_export]
macro_rules! passes_on {
    ($layer:ident => $inner:expr) => {
        fn get(&self, family: $crate::Family, key: &[u8]) -> Result<Option<Vec<u8>>, $crate::StoreError> {
            let $layer = self;
            $inner.get(family, key)
        }
        fn scan(
            &self,
            family: $crate::Family,
            from: &[u8],
            to: Option<&[u8]>,
            limit: usize,
        ) -> Result<Vec<$crate::KeyValue>, $crate::StoreError> {
            let $layer = self;
            $inner.scan(family, from, to, limit)
        }
        fn last_key_before(
            &self,
            family: $crate::Family,
            end: &[u8],
        ) -> Result<Option<$crate::KeyValue>, $crate::StoreError> {
            let $layer = self;
            $inner.last_key_before(family, end)
        }
        fn check_room(&self, len_bytes: u64) -> Result<(), $crate::StoreError> {
            let $layer = self;
            $inner.check_room(len_bytes)
        }

        fn read_file(&self, name: &str, offset: u64, len: usize) -> Result<Option<Vec<u8>>, $crate::StoreError> {
            let $layer = self;
            $inner.read_file(name, offset, len)
        }

        fn map_file(&self, name: &str) -> Result<Option<std::sync::Arc<dyn $crate::FileBytes>>, $crate::StoreError> {
            let $layer = self;
            $inner.map_file(name)
        }

        fn list_files(&self) -> Result<Vec<(String, u64)>, $crate::StoreError> {
            let $layer = self;
            $inner.list_files()
        }

        fn size_bytes(&self) -> Result<u64, $crate::StoreError> {
            let $layer = self;
            $inner.size_bytes()
        }
        fn family_bytes(&self) -> Vec<($crate::Family, u64)> {
            let $layer = self;
            $inner.family_bytes()
        }
        fn memory_bytes(&self) -> u64 {
            let $layer = self;
            $inner.memory_bytes()
        }
        fn headroom_bytes(&self) -> Result<Option<u64>, $crate::StoreError> {
            let $layer = self;
            $inner.headroom_bytes()
        }
        fn reclaim(&self) -> Result<(), $crate::StoreError> {
            let $layer = self;
            $inner.reclaim()
        }
        fn flush(&self) -> Result<(), $crate::StoreError> {
            let $layer = self;
            $inner.flush()
        }
    };
}
