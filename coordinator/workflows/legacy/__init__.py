"""Workflows without a journal, as release 0.3.0 stores them. A scheduled workflow also begins in that form.

workflow   how such a workflow is stored, and how it gets a journal. `WorkflowStore.read` chooses it
requests   the requests of that release's workers, which arrive at routes of their own
"""
