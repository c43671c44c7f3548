"""The features of a cache, each as operations on rows and a handle that runs them through a backend."""
